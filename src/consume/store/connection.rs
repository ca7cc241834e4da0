//! The transactions of a partition in PostgreSQL: the real implementation of the core's store traits.
//!
//! | part of a transaction | statements |
//! |---|---|
//! | `begin` | `BEGIN`, and a lock on the partition's row, which must have the owner's fencing token |
//! | `claim` | Inserts the event ids into the inbox, and reads which keys are held. It usually shares the round trip of `begin` |
//! | the work | Calls of the function or writes of the table, versions, and the outcomes of retried dead letters |
//! | `commit` | New dead letters, the position with a new token, and `COMMIT` |
//!
//! A statement whose result is not needed is *deferred*: it shares the round trip of the next query.
//! That query also returns its error.
//!
//! The lock on the partition's row is the *fence*: it returns no row if the token has changed. The traits'
//! methods report a changed token as `false` or `None`, and the worker then takes the partition over again.
//! Queries after a failed fence run normally, but `confirm_owner` then rolls the transaction back.
//!
//! Each commit leaves a version of that row, and an old snapshot keeps them all. So the lock tries the row's last
//! address before its key, and the advance uses the address that the lock has returned.

use std::{collections::HashMap, sync::Arc};

use anyhow::{Context as _, anyhow};
use futures_util::future::join;
use tokio_postgres::Row;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{
    client::{PipelinedClient, StoreError, unless_stopped},
    dead_letters,
    deadlocks::DeadlockTracker,
    event_ids::ChangedIds,
    inbox::{self, InboxBatch},
    positions::{self, PartitionOffsets},
    queue_gap,
    renewal::SessionRenewal,
    scope::PlainScope,
    session::{LEAST_USES, PreparedSession},
    statement::{Statement, statement},
    table::{OpenTable, TableAccess},
    transaction::OpenTransaction,
    versions,
};
use crate::{
    base::error::Exit,
    consume::{
        consumer::{Consumer, TableMode, TableTarget, Target},
        core::{
            Aggregate, ConsumerRecord, DeadLetterCause, DueDeadLetter, EventTimes, FencingToken,
            IdOrder, InboxFacts, LookupStore, NewDeadLetter, Ownership, PartitionStore,
            RetryOutcome, Rewound, SkippedInCall, VersionGaps, VersionGuard,
            identity::name_with_version,
            start::{SKIP_THE_GAP, TRUNCATED_EARLIER},
            tombstone::Tombstone,
        },
    },
    stop,
};

type Result<T, E = StoreError> = std::result::Result<T, E>;

pub struct StoreConnection {
    client: PipelinedClient,
    open: Option<OpenTransaction>,
    /// Only for handler `http`, whose service needs different keys for order 7 and payment 7. The first scope that a
    /// consumer meets keeps its plain ids, and all others get longer names.
    ///
    /// This has that scope if it was read during this loan. The topic's cache gets it only at the end, because a
    /// rollback may undo its recording.
    plain_scope: PlainScope,
    /// The stop of the borrowing worker. It ends the wait in `has_due_letter`.
    stop: CancellationToken,
    deadlocks: Arc<DeadlockTracker>,
    renewal: Arc<SessionRenewal>,
    /// The times of the events in the last call of the function.
    last_call: EventTimes,
    last_skipped: SkippedInCall,
}

impl StoreConnection {
    pub(super) fn new(
        client: PipelinedClient,
        deadlocks: Arc<DeadlockTracker>,
        renewal: Arc<SessionRenewal>,
    ) -> Self {
        StoreConnection {
            client,
            open: None,
            plain_scope: PlainScope::default(),
            stop: CancellationToken::new(),
            deadlocks,
            renewal,
            last_call: EventTimes::default(),
            last_skipped: SkippedInCall::default(),
        }
    }

    pub fn client(&self) -> &PipelinedClient {
        &self.client
    }

    /// Makes the partitions' transactions take turns for a while.
    pub fn record_deadlock(&self) {
        self.deadlocks.record();
    }

    pub fn last_call(&self) -> EventTimes {
        self.last_call
    }

    pub fn last_skipped(&self) -> &SkippedInCall {
        &self.last_skipped
    }

    pub fn record_call(&mut self, times: EventTimes, skipped: SkippedInCall) {
        self.last_call = times;
        self.last_skipped = skipped;
    }

    /// Makes the transaction ready to write these records, and leaves no statement deferred.
    pub async fn prepare_table(
        &mut self,
        target: &TableTarget,
        records: &[&ConsumerRecord],
    ) -> Result<()> {
        self.client.flush().await?;
        let mut table = match self.transaction_mut()?.take_table() {
            Some(table) => table,
            // A retry of dead letters has no claim, and a later call of it may have a tombstone.
            None => OpenTable::open(&self.client, target, &[], TableAccess::Delete).await?,
        };
        if target.mode == TableMode::State {
            table.choose_scope(&self.client, records).await?;
            table.read_failed_for_retry(&self.client, records).await?;
        }
        self.transaction_mut()?.record_table(table);
        Ok(())
    }

    /// Makes the next transaction read the table's layout again.
    pub fn forget_layout(&self) {
        self.client.topic().set_table(None);
    }

    pub fn table(&self) -> Result<&OpenTable> {
        let table = self.transaction()?.table();
        table.context("the table is not locked").map_err(StoreError)
    }

    pub fn table_mut(&mut self) -> Result<&mut OpenTable> {
        let table = self.transaction_mut()?.table_mut();
        table.context("the table is not locked").map_err(StoreError)
    }

    async fn claim_in_inbox(&mut self, records: &[&ConsumerRecord]) -> Result<InboxFacts> {
        let partition = self.transaction()?.partition();
        let batch = InboxBatch::new(&self.client, &mut self.plain_scope, records).await?;
        let facts = batch.claim(partition).await?;
        self.transaction_mut()?.record_names(&facts.names);
        Ok(facts)
    }

    /// Locks the table, and claims only the records whose repeats it cannot recognise.
    async fn claim_for_table(
        &mut self,
        target: &TableTarget,
        records: &[&ConsumerRecord],
    ) -> Result<InboxFacts> {
        let has_tombstone = records.iter().any(|it| it.is_tombstone());
        let access = if has_tombstone {
            TableAccess::Delete
        } else {
            TableAccess::Write
        };
        let mut table = OpenTable::open(&self.client, target, records, access).await?;
        let claimed = Vec::from_iter(records.iter().copied().filter(|it| it.enters_inbox()));
        let mut facts = InboxFacts::default();
        if !claimed.is_empty() {
            facts = self.claim_in_inbox(&claimed).await?;
        }
        table.add_facts(&mut facts);
        self.transaction_mut()?.record_table(table);
        Ok(facts)
    }

    /// Whether the pool will replace this session, because of an operator's replay.
    pub fn is_outdated(&self) -> bool {
        self.renewal.is_outdated(self.client.opened_at())
    }

    /// Ends the loan of the session.
    pub(super) fn into_session(self) -> PreparedSession {
        if self.open.is_some() {
            // Closing the socket makes the server roll back, and release the lock on the partition's row.
            self.client.mark_broken();
        } else if matches!(self.plain_scope, PlainScope::Read(_)) {
            self.client.topic().set_plain_scope(self.plain_scope);
        }
        self.client.into_session()
    }

    /// Sets the stop of the worker that has borrowed this connection.
    pub fn set_stop(&mut self, stop: &CancellationToken) {
        self.stop = stop.clone();
    }

    /// Records that events are lost, because Kafka does not have this offset. It has no effect if an operator
    /// has run `--accept-gap` since the take-over, which changes `gaps_accepted`, or if the position is past
    /// this offset.
    pub async fn mark_out_of_range(&self, ownership: &Ownership, offset: i64) -> Result<()> {
        let name = &self.client.consumer().name;
        let mark = statement!(
            "positions/mark_out_of_range",
            name,
            ownership.partition,
            offset,
            ownership.gaps_accepted
        );
        self.client.query(mark).await.map(drop)
    }

    /// Whether the partition was added to the topic after the consumer's first start.
    pub async fn was_added(&self, partition: i32) -> Result<bool> {
        let read = statement!(
            "positions/was_added",
            self.client.consumer().name,
            partition
        );
        Ok(!self.client.query(read).await?.is_empty())
    }

    pub async fn positions(&self) -> Result<PartitionOffsets> {
        let read = statement!("positions/offsets", self.client.consumer().name);
        Ok(positions::offsets_of(&self.client.query(read).await?)?)
    }

    fn transaction(&self) -> Result<&OpenTransaction> {
        self.open.as_ref().ok_or_else(no_transaction)
    }

    fn transaction_mut(&mut self) -> Result<&mut OpenTransaction> {
        self.open.as_mut().ok_or_else(no_transaction)
    }

    async fn end_with(&mut self, command: &'static str) -> Result<()> {
        self.client.run(command).await?;
        self.open = None;
        Ok(())
    }

    /// Defers `BEGIN` and the fence.
    fn defer_begin(&mut self, of: &Ownership, looks_for_due: bool) -> Result<()> {
        let client = &self.client;
        let consumer = client.consumer();
        self.open = Some(OpenTransaction::new(of.partition));
        client.expire_plans(LEAST_USES)?;
        client.defer(Statement::command("BEGIN"))?;
        if self.deadlocks.is_recent() {
            // After a deadlock in the function, transactions take turns at an advisory lock. All topics of a
            // consumer share that lock, because they share the function and the rows that it changes.
            client.defer(statement!("function/serialize", consumer.configured_name))?;
        }
        let address = client.topic().address(of.partition);
        client.defer_fence(statement!(
            "positions/lock",
            consumer.name,
            of.partition,
            of.token.0,
            address,
            looks_for_due
        ))
    }

    /// Returns the partition's row if the open transaction has found its fencing token. Otherwise it rolls back.
    async fn confirm_owner(&mut self, partition: i32) -> Result<Option<Row>> {
        let Some(row) = self.client.take_fence_row().await? else {
            self.rollback().await?;
            return Ok(None);
        };
        self.transaction_mut()?
            .record_fence(row.try_get("address")?);
        self.client.topic().record_row(partition, &row)?;
        Ok(Some(row))
    }

    /// Like `confirm_owner`, for a fence that has looked for due dead letters. `false`: fenced.
    async fn confirm_begin(&mut self, partition: i32) -> Result<bool> {
        let Some(row) = self.confirm_owner(partition).await? else {
            return Ok(false);
        };
        if !row.try_get::<_, bool>("may_have_due")? {
            self.transaction_mut()?.record_none_due();
        }
        Ok(true)
    }

    fn defer_letters(&mut self, new: &[NewDeadLetter<'_>]) -> Result<()> {
        for letter in new {
            self.transaction_mut()?.expect_due();
            let name = self.transaction()?.name_of(letter.record);
            let with_version = name_with_version(letter.record);
            dead_letters::insert(
                &self.client,
                letter,
                with_version.as_deref().unwrap_or(name),
            )?;
        }
        Ok(())
    }

    /// Sends the last statements. If any has failed, the server turns the commit into a rollback.
    async fn advance_and_commit(&self, to: &Ownership) -> Result<FencingToken> {
        let client = &self.client;
        let token: i64 = rand::random();
        let open = self.transaction()?;
        let locked = open.address();
        let advance = statement!("positions/advance", locked, to.position, token);
        let (advanced, committed) = join(client.query(advance), client.run("COMMIT")).await;
        let row = advanced?.pop().context("no answer").map_err(StoreError)?;
        committed?;
        let address = row.try_get("address")?;
        client
            .topic()
            .set_address(to.partition, address, open.has_none_due());
        Ok(FencingToken(token))
    }

    /// Reads the facts about a batch, with its versions. The first poll sends all statements. `None`: fenced.
    async fn read_facts(
        &self,
        batch: InboxBatch<'_>,
        ownership: &Ownership,
        gaps: VersionGaps,
    ) -> Result<Option<InboxFacts>> {
        if batch.records().is_empty() {
            return Ok(Some(InboxFacts::default()));
        }
        let aggregates = VersionGuard::guarded(batch.records());
        let must_lock = false;
        let versions = versions::read_guard(&self.client, &aggregates, gaps, must_lock);
        let (facts, versions) = join(batch.look_up(ownership), versions).await;
        let facts = facts?;
        let versions = versions?;
        Ok(facts.map(|facts| InboxFacts { versions, ..facts }))
    }

    /// Notes that the transaction has committed. New dead letters that had no call get a failed OpenTelemetry span,
    /// if their records are traced.
    fn mark_committed(&mut self, new: &[NewDeadLetter<'_>]) {
        self.open = None;
        for letter in new {
            let Some(span) = self.client.consumer().begin_span(letter.record) else {
                continue;
            };
            // A record has a fault only if it is invalid. A failed call has had its own span, and an event
            // that is only held has not failed.
            let fault = match letter.cause {
                DeadLetterCause::Waits(reason) => reason.fault(),
                DeadLetterCause::Failed(_) => letter.record.fault.clone(),
            };
            if let Some(fault) = fault {
                span.end(Some(&fault.code));
            }
        }
    }

    /// Gives the open dead letters the ids that `consumer.event_id` names now. An operator may have corrected
    /// that setting since they were stored. Under its old id, an event would not be recognised as a duplicate.
    ///
    /// These transactions keep the fencing token, so `ownership` stays valid.
    async fn update_event_ids(&mut self, ownership: &Ownership) -> Result<()> {
        let partition = ownership.partition;
        let mut after = 0;
        while let Some(page) = ChangedIds::read(&self.client, partition, after).await? {
            after = page.last_read;
            // `count` is the number of changed ids. If the worker is fenced, the page is skipped: the new owner
            // updates the ids at its own take-over, and this worker's next step finds the changed token.
            if page.count() > 0 && self.begin(ownership).await? {
                // A dead letter whose new id is taken repeats another event, so `store` resolves it.
                let repeats = page.store(&self.client, &mut self.plain_scope).await?;
                self.end_with("COMMIT").await?;
                let count = page.count();
                let attribute = &self.client.consumer().parser.event_id;
                info!(
                    partition,
                    "{count} dead letters have their ids in {attribute}; {repeats} of them are repeats, and are resolved"
                );
            }
        }
        Ok(())
    }

    /// Returns the error for a partition whose row records that events are missing.
    async fn explain_gap(&self, partition: i32) -> StoreError {
        let consumer = self.client.consumer();
        if consumer.queue.is_none() {
            // The two constants are parts of the message: the cause, and what `--accept-gap` does.
            let why = format!("partition {partition}{TRUNCATED_EARLIER}");
            return StoreError(positions::gap_error(consumer, &why, SKIP_THE_GAP));
        }
        // `check` fails with the explanation as long as the queue's loss is recorded.
        let check = queue_gap::check(self.client.raw().client(), consumer);
        let slow_statements = 1;
        match self.client.with_deadline(slow_statements, check).await {
            Ok(Ok(())) => StoreError(anyhow!("a gap was accepted during the take-over")),
            Ok(Err(error)) => StoreError(error),
            Err(timed_out) => timed_out,
        }
    }
}

fn no_transaction() -> StoreError {
    StoreError(anyhow!("no transaction is open"))
}

impl PartitionStore for StoreConnection {
    type Error = StoreError;

    async fn take_over(&mut self, partition: i32) -> Result<Ownership> {
        let Consumer { name, topic, .. } = self.client.consumer();
        let token: i64 = rand::random();
        // The statement creates the row of an added partition. It returns none if the consumer has no row at all.
        let Some(row) = self
            .client
            .query(statement!(
                "positions/take_over",
                name,
                partition,
                topic,
                token
            ))
            .await?
            .pop()
        else {
            let why = "the database was put back to before its first start; start it again";
            let stop = stop!(
                Exit::Error,
                "consumer {name} has no positions any more: {why}"
            );
            return Err(StoreError(stop.into()));
        };
        if row.try_get("has_gap")? {
            return Err(self.explain_gap(partition).await);
        }
        self.client.topic().record_row(partition, &row)?;
        let rewound = Rewound {
            former_position: row.try_get("rewound_from")?,
            to: row.try_get("rewound_to")?,
        };
        self.client.topic().set_rewound(partition, rewound);
        // A restored database may lack the plain scope.
        self.client.topic().set_plain_scope(PlainScope::Unread);
        let ownership = Ownership {
            partition,
            token: FencingToken(token),
            position: row.try_get("next_offset")?,
            gaps_accepted: row.try_get("gaps_accepted")?,
        };
        if matches!(&self.client.consumer().target, Target::Table(it) if it.mode == TableMode::State)
        {
            dead_letters::add_versions(&self.client, partition).await?;
        }
        self.update_event_ids(&ownership).await?;
        Ok(ownership)
    }

    async fn begin(&mut self, ownership: &Ownership) -> Result<bool> {
        let looks_for_due = true;
        self.defer_begin(ownership, looks_for_due)?;
        self.confirm_begin(ownership.partition).await
    }

    async fn begin_and_claim(
        &mut self,
        ownership: &Ownership,
        records: &[&ConsumerRecord],
    ) -> Result<Option<InboxFacts>> {
        let looks_for_due = true;
        self.defer_begin(ownership, looks_for_due)?;
        let kept_until = self.client.topic().kept_until(records);
        let facts = self.claim(records).await?;
        if !self.confirm_begin(ownership.partition).await? {
            return Ok(None);
        }
        if self.client.topic().kept_until(records) == kept_until {
            return Ok(Some(facts));
        }
        // The fence shows that the inbox has forgotten events as recent as these, which the claim did not expect.
        self.rollback().await?;
        if !self.begin(ownership).await? {
            return Ok(None);
        }
        self.claim(records).await.map(Some)
    }

    fn may_have_left_due(&self, partition: i32) -> bool {
        !self.client.topic().has_none_due(partition)
    }

    async fn has_due_letter(&mut self, of: &Ownership, except: &[i64]) -> Result<Option<bool>> {
        // An applier asks after each commit that empties its queue. The idle poll finds what has changed since.
        if self.client.topic().take_none_due(of.partition) {
            return Ok(Some(false));
        }
        let poll = dead_letters::has_due(&self.client, of, except);
        // `None`: the worker is stopping, and the answer has not come within a short grace period. The connection
        // may be lost, and waiting for its deadline would delay the stop.
        let Some(answer) = unless_stopped(&self.stop, poll).await else {
            self.client.mark_broken();
            return Err(StoreError(anyhow!("PostgreSQL does not answer")));
        };
        answer
    }

    async fn claim(&mut self, records: &[&ConsumerRecord]) -> Result<InboxFacts> {
        match &self.client.consumer().target {
            Target::Table(target) => self.claim_for_table(&target.clone(), records).await,
            Target::Function(_) | Target::Service => self.claim_in_inbox(records).await,
        }
    }

    async fn unclaim(&mut self, records: &[&ConsumerRecord]) -> Result<()> {
        let open = self.transaction()?;
        let names = Vec::from_iter(records.iter().map(|it| open.name_of(it)));
        inbox::unclaim(&self.client, &names).await
    }

    async fn read_versions(&mut self, of: &[Aggregate]) -> Result<Vec<(Aggregate, i64)>> {
        let must_lock = self.open.is_some();
        Ok(versions::read(&self.client, of, must_lock).await?.0)
    }

    async fn raise_versions(&mut self, applied: &HashMap<Aggregate, i64>) -> Result<()> {
        versions::raise(&self.client, applied)
    }

    async fn keep_tombstones(&mut self, last: &HashMap<Aggregate, Tombstone>) -> Result<()> {
        versions::keep_tombstones(&self.client, last)
    }

    async fn read_version_guard(
        &mut self,
        of: &[Aggregate],
        gaps: VersionGaps,
    ) -> Result<VersionGuard> {
        let must_lock = self.open.is_some();
        versions::read_guard(&self.client, of, gaps, must_lock).await
    }

    async fn wake_gap_letters(&mut self, applied: &HashMap<Aggregate, i64>) -> Result<()> {
        self.transaction_mut()?.expect_due();
        versions::wake_gap_letters(&self.client, applied)
    }

    async fn lock_due_letters(
        &mut self,
        except: &[i64],
        most: usize,
        order: IdOrder,
    ) -> Result<Vec<DueDeadLetter>> {
        let open = self.transaction()?;
        if open.has_none_due() {
            return Ok(Vec::new());
        }
        let partition = open.partition();
        let (due, replayed_at) =
            dead_letters::lock_due(&self.client, partition, except, most as i64, order).await?;
        if let Some(at) = replayed_at
            && !matches!(self.client.consumer().target, Target::Service)
        {
            self.renewal.record_replay(at);
        }
        Ok(due)
    }

    async fn lock_followers(
        &mut self,
        heads: &[DueDeadLetter],
        each: usize,
    ) -> Result<Vec<Vec<DueDeadLetter>>> {
        dead_letters::lock_followers(&self.client, heads, each as i64).await
    }

    async fn store_outcomes(&mut self, outcomes: &[(i64, RetryOutcome)]) -> Result<()> {
        dead_letters::store_outcomes(&self.client, outcomes)
    }

    async fn commit(&mut self, to: &Ownership, new: &[NewDeadLetter<'_>]) -> Result<FencingToken> {
        self.defer_letters(new)?;
        // This follows the inserts, because a state may have failed earlier in this transaction.
        let table = self.transaction_mut()?.take_table();
        if let Some(table) = &table
            && table.supersede(&self.client, !new.is_empty())?
        {
            self.transaction_mut()?.expect_due();
        }
        let token = self.advance_and_commit(to).await?;
        if let Some(table) = table {
            table.count_missing(self.client.consumer());
        }
        self.mark_committed(new);
        Ok(token)
    }

    async fn rollback(&mut self) -> Result<()> {
        self.plain_scope = PlainScope::Unread;
        self.end_with("ROLLBACK").await
    }
}

impl LookupStore for StoreConnection {
    async fn look_up(
        &mut self,
        ownership: &Ownership,
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<InboxFacts>> {
        let batch = InboxBatch::new(&self.client, &mut self.plain_scope, records).await?;
        self.read_facts(batch, ownership, gaps).await
    }

    async fn resolve_and_lock_successors(
        &mut self,
        ids: &[i64],
    ) -> Result<Vec<(i64, DueDeadLetter)>> {
        let partition = self.transaction()?.partition();
        dead_letters::resolve_and_lock_successors(&self.client, partition, ids).await
    }

    async fn begin_deferred(&mut self, of: &Ownership) -> Result<bool> {
        let looks_for_due = false;
        self.defer_begin(of, looks_for_due)?;
        // Nothing was sent yet. `confirm_owner` reads the result of the fence.
        Ok(true)
    }

    async fn commit_and_look_up(
        &mut self,
        to: &Ownership,
        new: &[NewDeadLetter<'_>],
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<(FencingToken, InboxFacts)>> {
        if self.confirm_owner(to.partition).await?.is_none() {
            return Ok(None);
        }
        self.defer_letters(new)?;
        let batch = InboxBatch::new(&self.client, &mut self.plain_scope, records).await?;
        // Both share a round trip. The lookup runs first, while the address of the partition's row is still known.
        // It sees all that the transaction has written, and its result counts only if that commits.
        let (facts, token) = join(
            self.read_facts(batch, to, gaps),
            self.advance_and_commit(to),
        )
        .await;
        let facts = facts?;
        let token = token?;
        self.mark_committed(new);
        Ok(facts.map(|facts| (token, facts)))
    }
}
