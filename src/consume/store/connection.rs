//! The consumer's database as a [`PartitionStore`]: the transactions of a partition, and its position.
//! The inbox, dead letters, versions and the handler's function each have a module.

use std::{collections::HashMap, sync::Arc, time::Instant};

use futures_util::future::join;
use tokio_postgres::types::Type;
use tokio_util::sync::CancellationToken;
use tracing::info;

pub use super::client::{StoreError, unless_stopped};
use super::{
    client::PipelinedClient,
    dead_letters::{self, ChangedId},
    deadlocks::DeadlockTracker,
    inbox, queue_gap,
    scope::PlainScope,
    statement::Typed,
    statements, versions,
};
use crate::{
    base::error::{Exit, Failure},
    consume::{
        consumer::Consumer,
        core::{
            Aggregate, CallResult, ConsumerRecord, DeadLetterCause, DueDeadLetter, FencingToken,
            FunctionStore, IdOrder, InboxFacts, LookupStore, NewDeadLetter, Ownership,
            PartitionStore, RetryOutcome, VersionGaps, VersionGuard, identity::EventIdentity,
        },
        handler::function,
        source::kafka::{group_offsets::PartitionOffsets, topics},
        status::span::HandlerSpan,
    },
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// Bytes of dead letters that one statement reads. More than a batch of records has, so that a key catches up.
const LETTER_BYTES: i64 = 1 << 20;

/// A connection of a worker.
pub struct StoreConnection {
    client: PipelinedClient,
    consumer: Arc<Consumer>,
    /// The partition of the transaction that is open.
    open: Option<i32>,
    /// [`InboxFacts::names`] of that transaction's claim.
    names: HashMap<i64, String>,
    plain: PlainScope,
    /// Ends the wait of [`PartitionStore::has_due_letter`].
    stop: CancellationToken,
    deadlocks: Arc<DeadlockTracker>,
}

impl StoreConnection {
    pub async fn open(
        info: &ConnInfo,
        consumer: Arc<Consumer>,
        deadlocks: Arc<DeadlockTracker>,
    ) -> Result<Self, Failure> {
        let client = PipelinedClient::open(info, &consumer).await?;
        Ok(StoreConnection {
            client,
            consumer,
            open: None,
            names: HashMap::new(),
            plain: PlainScope::default(),
            stop: CancellationToken::new(),
            deadlocks,
        })
    }

    /// No transaction is open, so that another partition may use it.
    pub fn is_free(&self) -> bool {
        self.open.is_none() && self.client.is_alive()
    }

    /// Sets the stop of the owner that has borrowed this connection.
    pub fn set_stop(&mut self, stop: &CancellationToken) {
        self.stop = stop.clone();
    }

    /// Records that Kafka does not have this offset.
    pub async fn refused(&self, ownership: &Ownership, offset: i64) -> Result<(), StoreError> {
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&ownership.partition, Type::INT4),
            (&offset, Type::INT8),
            (&ownership.gaps_accepted, Type::INT4),
        ];
        self.client
            .query(statements::REFUSED, &values)
            .await
            .map(drop)
    }

    /// Whether the partition was added to the topic after the consumer's first start.
    pub async fn was_added(&self, partition: i32) -> Result<bool, StoreError> {
        let values: [Typed<'_>; 2] = [(&self.consumer.name, Type::TEXT), (&partition, Type::INT4)];
        let rows = self.client.query(statements::WAS_ADDED, &values).await?;
        Ok(!rows.is_empty())
    }

    /// Reads the positions of all partitions.
    pub async fn positions(&self) -> Result<PartitionOffsets, StoreError> {
        let values: [Typed<'_>; 1] = [(&self.consumer.name, Type::TEXT)];
        let rows = self.client.query(statements::POSITIONS, &values).await?;
        rows.iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect()
    }

    async fn end_with(&mut self, command: &'static str) -> Result<(), StoreError> {
        self.client.defer(command, &[])?;
        self.client.flush().await?;
        self.open = None;
        Ok(())
    }

    /// Whether the open transaction has locked the partition as its owner left it. If not, it is rolled back.
    async fn confirm_owner(&mut self) -> Result<bool, StoreError> {
        let is_ours = self.client.is_fence_passed().await?;
        if !is_ours {
            self.end_with("ROLLBACK").await?;
        }
        Ok(is_ours)
    }

    /// Defers the last statements of a transaction. If one fails, the server turns the commit into a rollback.
    fn defer_commit(
        &self,
        ownership: &Ownership,
        new: &[NewDeadLetter<'_>],
    ) -> Result<FencingToken, StoreError> {
        for letter in new {
            let name = inbox::name(&self.names, letter.record);
            dead_letters::insert(&self.client, &self.consumer, letter, name)?;
        }
        let token: i64 = rand::random();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&ownership.partition, Type::INT4),
            (&ownership.position, Type::INT8),
            (&token, Type::INT8),
        ];
        self.client.defer(statements::MOVE, &values)?;
        self.client.defer("COMMIT", &[])?;
        Ok(FencingToken(token))
    }

    async fn finish_commit(&mut self, new: &[NewDeadLetter<'_>]) -> Result<(), StoreError> {
        self.client.flush().await?;
        self.open = None;
        new.iter().for_each(|letter| self.fail_uncalled(letter));
        Ok(())
    }

    fn begin_span(&self, record: &ConsumerRecord) -> Option<HandlerSpan> {
        HandlerSpan::begin(&self.consumer.name, &self.consumer.topic, record)
    }

    /// Gives a failed span to a dead letter for which the handler was not called.
    fn fail_uncalled(&self, letter: &NewDeadLetter<'_>) {
        let Some(span) = self.begin_span(letter.record) else {
            return;
        };
        let fault = match letter.cause {
            DeadLetterCause::Waits(wait) => wait.fault(),
            DeadLetterCause::Failed(_) => letter.record.fault.clone(),
        };
        if let Some(fault) = fault {
            span.end(Some(&fault.code));
        }
    }

    /// Gives open dead letters the ids that `consumer.event_id` names today. It happens before any
    /// record is read, so that a repeat of such an event finds its claim.
    async fn update_ids(&mut self, ownership: &Ownership) -> Result<(), StoreError> {
        let mut after = 0;
        while let Some(page) =
            dead_letters::changed_ids(&self.client, &self.consumer, ownership.partition, after)
                .await?
        {
            after = page.last;
            if !page.changed.is_empty() {
                self.rename(ownership, &page.changed).await?;
            }
        }
        Ok(())
    }

    /// Gives dead letters these event ids, in order. One whose event is known already is a repeat, and is resolved.
    async fn rename(
        &mut self,
        ownership: &Ownership,
        changed: &[ChangedId],
    ) -> Result<(), StoreError> {
        if !self.begin(ownership).await? {
            return Ok(());
        }
        let mut repeats = 0;
        for one in changed {
            let event = EventIdentity {
                id: &one.event_id,
                scope: one.scope.as_deref(),
                key_hash: one.key_hash,
                is_from_queue: self.consumer.queue.is_some(),
            };
            let (client, consumer) = (&self.client, &self.consumer);
            let needs_suffix = self
                .plain
                .needs_suffix(client, consumer, event.id, event.scope);
            let other =
                inbox::find_other_name(client, consumer, event, needs_suffix.await?).await?;
            let name = other.as_deref().unwrap_or(event.id);
            let shared_id = other.is_some().then_some(event.id);
            let values: [Typed<'_>; 4] = [
                (&one.letter, Type::INT8),
                (&name, Type::TEXT),
                (&shared_id, Type::TEXT),
                (&one.key_hash, Type::INT4),
            ];
            let renamed = self.client.query(statements::RENAME, &values).await?;
            if renamed.is_empty() {
                dead_letters::end(client, &[(one.letter, RetryOutcome::Resolved)])?;
                repeats += 1;
            }
        }
        self.end_with("COMMIT").await?;
        let (count, attribute) = (changed.len(), &self.consumer.parser.event_id);
        info!(
            partition = ownership.partition,
            "{count} dead letters have their ids in {attribute}; {repeats} of them are repeats, and are resolved"
        );
        Ok(())
    }
}

impl Drop for StoreConnection {
    fn drop(&mut self) {
        if !self.is_free() {
            self.client.abort();
        }
    }
}

impl PartitionStore for StoreConnection {
    type Error = StoreError;

    async fn take_over(&mut self, partition: i32) -> Result<Ownership, StoreError> {
        let token: i64 = rand::random();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&self.consumer.topic, Type::TEXT),
            (&token, Type::INT8),
        ];
        let rows = self.client.query(statements::TAKE_OVER, &values).await?;
        let gone = || {
            let name = &self.consumer.name;
            let text = "the database was put back to before its first start; start it again";
            StoreError(
                stop!(
                    Exit::Error,
                    "consumer {name} has no positions any more: {text}"
                )
                .into(),
            )
        };
        let row = rows.first().ok_or_else(gone)?;
        if row.try_get(1)? {
            if self.consumer.queue.is_some() {
                let checked = queue_gap::check(self.client.client(), &self.consumer);
                self.client.answer(1, checked).await?.map_err(StoreError)?;
                return Err(StoreError(anyhow::anyhow!(
                    "a gap was accepted during the take-over"
                )));
            }
            let why = format!("partition {partition}{}", topics::TRUNCATED_EARLIER);
            return Err(StoreError(topics::missing(
                &self.consumer,
                &why,
                topics::SKIP_THE_GAP,
            )));
        }
        let ownership = Ownership {
            partition,
            token: FencingToken(token),
            position: row.try_get(0)?,
            gaps_accepted: row.try_get(2)?,
        };
        self.update_ids(&ownership).await?;
        Ok(ownership)
    }

    async fn begin(&mut self, ownership: &Ownership) -> Result<bool, StoreError> {
        Ok(self.begin_deferred(ownership).await? && self.confirm_owner().await?)
    }

    async fn has_due_letter(
        &mut self,
        ownership: &Ownership,
        except: &[i64],
    ) -> Result<Option<bool>, StoreError> {
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&ownership.partition, Type::INT4),
            (&except, Type::INT8_ARRAY),
            (&ownership.token.0, Type::INT8),
        ];
        let asked = self.client.query(statements::has_due_letter(), &values);
        let Some(rows) = unless_stopped(&self.stop, asked).await else {
            self.client.abort();
            return Err(StoreError(anyhow::anyhow!("PostgreSQL does not answer")));
        };
        Ok(rows?.first().map(|row| row.try_get(0)).transpose()?)
    }

    async fn claim(&mut self, records: &[&ConsumerRecord]) -> Result<InboxFacts, StoreError> {
        let partition = self.open.unwrap_or_default();
        let (client, consumer) = (&self.client, &self.consumer);
        let suffixes = self.plain.suffixes(client, consumer, records).await?;
        let facts = inbox::claim(client, consumer, partition, records, &suffixes).await?;
        self.names.clone_from(&facts.names);
        Ok(facts)
    }

    async fn unclaim(&mut self, records: &[&ConsumerRecord]) -> Result<(), StoreError> {
        let names = records.iter().map(|it| inbox::name(&self.names, it));
        inbox::unclaim(&self.client, &self.consumer, &names.collect::<Vec<_>>()).await
    }

    async fn read_versions(
        &mut self,
        of: &[Aggregate],
    ) -> Result<Vec<(Aggregate, i64)>, StoreError> {
        versions::read(&self.client, &self.consumer, of, self.open.is_some()).await
    }

    async fn raise_versions(&mut self, raised: &HashMap<Aggregate, i64>) -> Result<(), StoreError> {
        versions::raise(&self.client, &self.consumer, raised)
    }

    async fn read_version_guard(
        &mut self,
        of: &[Aggregate],
        gaps: VersionGaps,
    ) -> Result<VersionGuard, StoreError> {
        versions::read_with_gaps(&self.client, &self.consumer, of, gaps, self.open.is_some()).await
    }

    async fn wake_gap_letters(
        &mut self,
        applied: &HashMap<Aggregate, i64>,
    ) -> Result<(), StoreError> {
        versions::wake_gap_letters(&self.client, &self.consumer, applied)
    }

    async fn lock_due_letters(
        &mut self,
        except: &[i64],
        most: usize,
        order: IdOrder,
    ) -> Result<Vec<DueDeadLetter>, StoreError> {
        let (partition, most) = (self.open.unwrap_or_default(), most as i64);
        let values: [Typed<'_>; 5] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&except, Type::INT8_ARRAY),
            (&most, Type::INT8),
            (&LETTER_BYTES, Type::INT8),
        ];
        let mut due = Vec::new();
        for row in self
            .client
            .query(statements::lock_due_letters(order), &values)
            .await?
        {
            due.push(dead_letters::from_row(&self.consumer, partition, &row).await?);
        }
        Ok(due)
    }

    async fn lock_followers(
        &mut self,
        heads: &[DueDeadLetter],
        each: usize,
    ) -> Result<Vec<Vec<DueDeadLetter>>, StoreError> {
        let (partition, each) = (self.open.unwrap_or_default(), each as i64);
        let ids: Vec<_> = heads.iter().map(|head| head.id).collect();
        let values: [Typed<'_>; 3] = [
            (&ids, Type::INT8_ARRAY),
            (&each, Type::INT8),
            (&LETTER_BYTES, Type::INT8),
        ];
        let mut followers = vec![Vec::new(); heads.len()];
        for row in self
            .client
            .query(statements::lock_followers(), &values)
            .await?
        {
            let head: i64 = row.try_get("head")?;
            let letter = dead_letters::from_row(&self.consumer, partition, &row).await?;
            followers[head as usize - 1].push(letter);
        }
        Ok(followers)
    }

    async fn store_outcomes(&mut self, ends: &[(i64, RetryOutcome)]) -> Result<(), StoreError> {
        dead_letters::end(&self.client, ends)
    }

    async fn commit(
        &mut self,
        ownership: &Ownership,
        new: &[NewDeadLetter<'_>],
    ) -> Result<FencingToken, StoreError> {
        let token = self.defer_commit(ownership, new)?;
        self.finish_commit(new).await?;
        Ok(token)
    }

    async fn rollback(&mut self) -> Result<(), StoreError> {
        self.end_with("ROLLBACK").await
    }
}

impl FunctionStore for StoreConnection {
    async fn call(&mut self, records: &[&ConsumerRecord]) -> Result<CallResult, StoreError> {
        let began = Instant::now();
        let spans: Vec<_> = records
            .iter()
            .filter_map(|it| self.begin_span(it))
            .collect();
        let answer = function::call(&self.client, &self.consumer, &self.deadlocks, records).await;
        let is_repeated = matches!(answer, Ok(CallResult::Transient(_)) | Err(_));
        self.consumer.calls.record(began, is_repeated);
        // Any event of a refused batch may be the cause. The smaller calls that follow get the spans.
        if records.len() == 1 || !matches!(answer, Ok(CallResult::Permanent(_))) {
            let code = answer
                .as_ref()
                .map_or(Some("no_answer"), CallResult::error_code);
            spans.into_iter().for_each(|span| span.end(code));
        }
        answer
    }
}

impl LookupStore for StoreConnection {
    async fn look_up(
        &mut self,
        ownership: &Ownership,
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<InboxFacts>, StoreError> {
        let (client, consumer) = (&self.client, &self.consumer);
        let suffixes = self.plain.suffixes(client, consumer, records).await?;
        let aggregates = VersionGuard::guarded(records, gaps);
        let facts = inbox::look_up(client, consumer, ownership, records, &suffixes);
        let versions = versions::read_with_gaps(client, consumer, &aggregates, gaps, false);
        let (facts, versions) = join(facts, versions).await;
        let facts = facts?;
        let versions = versions?;
        Ok(facts.map(|facts| InboxFacts { versions, ..facts }))
    }

    async fn begin_deferred(&mut self, ownership: &Ownership) -> Result<bool, StoreError> {
        self.open = Some(ownership.partition);
        self.client.expire_plans()?;
        self.client.defer("BEGIN", &[])?;
        if self.deadlocks.is_recent() {
            // The topics of a consumer share its function, and so the rows that it changes.
            let name: [Typed<'_>; 1] = [(&self.consumer.configured_name, Type::TEXT)];
            self.client.defer(statements::TAKE_TURN, &name)?;
        }
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&ownership.partition, Type::INT4),
            (&ownership.token.0, Type::INT8),
        ];
        self.client.defer_fence(statements::LOCK, &values)?;
        Ok(true)
    }

    async fn commit_and_look_up(
        &mut self,
        ownership: &Ownership,
        new: &[NewDeadLetter<'_>],
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<(FencingToken, InboxFacts)>, StoreError> {
        if !self.confirm_owner().await? {
            return Ok(None);
        }
        let token = self.defer_commit(ownership, new)?;
        let facts = match records {
            [] => Some(InboxFacts::default()),
            _ => {
                self.look_up(
                    &Ownership {
                        token,
                        ..*ownership
                    },
                    records,
                    gaps,
                )
                .await?
            }
        };
        self.finish_commit(new).await?;
        Ok(facts.map(|facts| (token, facts)))
    }
}
