//! The consumer's database as a [`Session`]: the transactions of a partition, and its position.
//! The inbox, dead letters, versions and the handler's function each have a module.

use std::{collections::HashMap, sync::Arc, time::Instant};

use futures_util::future::join;
use tokio_postgres::types::Type;
use tokio_util::sync::CancellationToken;
use tracing::info;

pub use super::client::{Lost, unless_stopped};
use super::{
    client::Link,
    dead_letters::{self, ChangedId},
    deadlocks::Deadlocks,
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
            Aggregate, Answer, Cause, DeadLetter, DeadLetterEnd, IdOrder, Known, Lookup,
            NewDeadLetter, Owned, Record, Session, Token, VersionGaps, Versions,
            identity::EventIdentity,
        },
        handler::function,
        source::kafka::{group_offsets::Offsets, topics},
        status::span::HandlerSpan,
    },
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// Bytes of dead letters that one statement reads. More than a batch of records has, so that a key catches up.
const LETTER_BYTES: i64 = 1 << 20;

/// A connection of a worker.
pub struct Connection {
    link: Link,
    consumer: Arc<Consumer>,
    /// The partition of the transaction that is open.
    open: Option<i32>,
    /// [`Known::names`] of that transaction's claim.
    names: HashMap<i64, String>,
    plain: PlainScope,
    /// Ends the wait of [`Session::rest`].
    stop: CancellationToken,
    deadlocks: Arc<Deadlocks>,
}

impl Connection {
    pub async fn open(
        info: &ConnInfo,
        consumer: Arc<Consumer>,
        deadlocks: Arc<Deadlocks>,
    ) -> Result<Self, Failure> {
        let link = Link::open(info, &consumer).await?;
        Ok(Connection {
            link,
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
        self.open.is_none() && self.link.is_alive()
    }

    /// Sets the stop of the owner that has borrowed this connection.
    pub fn set_stop(&mut self, stop: &CancellationToken) {
        self.stop = stop.clone();
    }

    /// Records that Kafka does not have this offset.
    pub async fn refused(&self, owned: &Owned, offset: i64) -> Result<(), Lost> {
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&offset, Type::INT8),
            (&owned.gaps_accepted, Type::INT4),
        ];
        self.link
            .query(statements::REFUSED, &values)
            .await
            .map(drop)
    }

    /// Whether the partition was added to the topic after the consumer's first start.
    pub async fn was_added(&self, partition: i32) -> Result<bool, Lost> {
        let values: [Typed<'_>; 2] = [(&self.consumer.name, Type::TEXT), (&partition, Type::INT4)];
        let rows = self.link.query(statements::WAS_ADDED, &values).await?;
        Ok(!rows.is_empty())
    }

    /// Reads the positions of all partitions.
    pub async fn positions(&self) -> Result<Offsets, Lost> {
        let values: [Typed<'_>; 1] = [(&self.consumer.name, Type::TEXT)];
        let rows = self.link.query(statements::POSITIONS, &values).await?;
        rows.iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect()
    }

    async fn end_with(&mut self, command: &'static str) -> Result<(), Lost> {
        self.link.defer(command, &[])?;
        self.link.flush().await?;
        self.open = None;
        Ok(())
    }

    /// Whether the open transaction has locked the partition as its owner left it. If not, it is rolled back.
    async fn confirm_owner(&mut self) -> Result<bool, Lost> {
        let is_ours = self.link.is_fence_passed().await?;
        if !is_ours {
            self.end_with("ROLLBACK").await?;
        }
        Ok(is_ours)
    }

    /// Defers the last statements of a transaction. If one fails, the server turns the commit into a rollback.
    fn defer_commit(&self, owned: &Owned, new: &[NewDeadLetter<'_>]) -> Result<Token, Lost> {
        for letter in new {
            let name = inbox::name(&self.names, letter.record);
            dead_letters::insert(&self.link, &self.consumer, letter, name)?;
        }
        let token: i64 = rand::random();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.position, Type::INT8),
            (&token, Type::INT8),
        ];
        self.link.defer(statements::MOVE, &values)?;
        self.link.defer("COMMIT", &[])?;
        Ok(Token(token))
    }

    async fn finish_commit(&mut self, new: &[NewDeadLetter<'_>]) -> Result<(), Lost> {
        self.link.flush().await?;
        self.open = None;
        new.iter().for_each(|letter| self.fail_uncalled(letter));
        Ok(())
    }

    fn begin_span(&self, record: &Record) -> Option<HandlerSpan> {
        HandlerSpan::begin(&self.consumer.name, &self.consumer.topic, record)
    }

    /// Gives a failed span to a dead letter for which the handler was not called.
    fn fail_uncalled(&self, letter: &NewDeadLetter<'_>) {
        let Some(span) = self.begin_span(letter.record) else {
            return;
        };
        let fault = match letter.cause {
            Cause::Waits(wait) => wait.fault(),
            Cause::Failed(_) => letter.record.fault.clone(),
        };
        if let Some(fault) = fault {
            span.end(Some(&fault.code));
        }
    }

    /// Gives open dead letters the ids that `consumer.event_id` names today. It happens before any
    /// record is read, so that a repeat of such an event finds its claim.
    async fn update_ids(&mut self, owned: &Owned) -> Result<(), Lost> {
        let mut after = 0;
        while let Some(page) =
            dead_letters::changed_ids(&self.link, &self.consumer, owned.partition, after).await?
        {
            after = page.last;
            if !page.changed.is_empty() {
                self.rename(owned, &page.changed).await?;
            }
        }
        Ok(())
    }

    /// Gives dead letters these event ids, in order. One whose event is known already is a repeat, and is resolved.
    async fn rename(&mut self, owned: &Owned, changed: &[ChangedId]) -> Result<(), Lost> {
        if !self.begin(owned).await? {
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
            let (link, consumer) = (&self.link, &self.consumer);
            let needs_suffix = self
                .plain
                .needs_suffix(link, consumer, event.id, event.scope);
            let other = inbox::find_other_name(link, consumer, event, needs_suffix.await?).await?;
            let name = other.as_deref().unwrap_or(event.id);
            let shared_id = other.is_some().then_some(event.id);
            let values: [Typed<'_>; 4] = [
                (&one.letter, Type::INT8),
                (&name, Type::TEXT),
                (&shared_id, Type::TEXT),
                (&one.key_hash, Type::INT4),
            ];
            let renamed = self.link.query(statements::RENAME, &values).await?;
            if renamed.is_empty() {
                dead_letters::end(link, &[(one.letter, DeadLetterEnd::Resolved)])?;
                repeats += 1;
            }
        }
        self.end_with("COMMIT").await?;
        let (count, attribute) = (changed.len(), &self.consumer.event_id);
        info!(
            partition = owned.partition,
            "{count} dead letters have their ids in {attribute}; {repeats} of them are repeats, and are resolved"
        );
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.is_free() {
            self.link.abort();
        }
    }
}

impl Session for Connection {
    type Lost = Lost;

    async fn take_over(&mut self, partition: i32) -> Result<Owned, Lost> {
        let token: i64 = rand::random();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&self.consumer.topic, Type::TEXT),
            (&token, Type::INT8),
        ];
        let rows = self.link.query(statements::TAKE_OVER, &values).await?;
        let gone = || {
            let name = &self.consumer.name;
            let text = "the database was put back to before its first start; start it again";
            Lost(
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
                let checked = queue_gap::check(self.link.client(), &self.consumer);
                self.link.answer(1, checked).await?.map_err(Lost)?;
                return Err(Lost(anyhow::anyhow!(
                    "a gap was accepted during the take-over"
                )));
            }
            let why = format!("partition {partition}{}", topics::REFUSED);
            return Err(Lost(topics::missing(&self.consumer, &why, topics::GO_ON)));
        }
        let owned = Owned {
            partition,
            token: Token(token),
            position: row.try_get(0)?,
            gaps_accepted: row.try_get(2)?,
        };
        self.update_ids(&owned).await?;
        Ok(owned)
    }

    async fn begin(&mut self, owned: &Owned) -> Result<bool, Lost> {
        Ok(self.begin_ahead(owned).await? && self.confirm_owner().await?)
    }

    async fn rest(&mut self, owned: &Owned, except: &[i64]) -> Result<Option<bool>, Lost> {
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&except, Type::INT8_ARRAY),
            (&owned.token.0, Type::INT8),
        ];
        let asked = self.link.query(statements::rest(), &values);
        let Some(rows) = unless_stopped(&self.stop, asked).await else {
            self.link.abort();
            return Err(Lost(anyhow::anyhow!("PostgreSQL does not answer")));
        };
        Ok(rows?.first().map(|row| row.try_get(0)).transpose()?)
    }

    async fn claim(&mut self, records: &[&Record]) -> Result<Known, Lost> {
        let partition = self.open.unwrap_or_default();
        let (link, consumer) = (&self.link, &self.consumer);
        let suffixes = self.plain.suffixes(link, consumer, records).await?;
        let known = inbox::claim(link, consumer, partition, records, &suffixes).await?;
        self.names.clone_from(&known.names);
        Ok(known)
    }

    async fn unclaim(&mut self, records: &[&Record]) -> Result<(), Lost> {
        let names = records.iter().map(|it| inbox::name(&self.names, it));
        inbox::unclaim(&self.link, &self.consumer, &names.collect::<Vec<_>>()).await
    }

    async fn versions(&mut self, of: &[Aggregate]) -> Result<Vec<(Aggregate, i64)>, Lost> {
        versions::read(&self.link, &self.consumer, of, self.open.is_some()).await
    }

    async fn raise_versions(&mut self, raised: &HashMap<Aggregate, i64>) -> Result<(), Lost> {
        versions::raise(&self.link, &self.consumer, raised)
    }

    async fn versions_and_gaps(
        &mut self,
        of: &[Aggregate],
        gaps: VersionGaps,
    ) -> Result<Versions, Lost> {
        versions::read_with_gaps(&self.link, &self.consumer, of, gaps, self.open.is_some()).await
    }

    async fn wake_gap_letters(&mut self, applied: &HashMap<Aggregate, i64>) -> Result<(), Lost> {
        versions::wake_gap_letters(&self.link, &self.consumer, applied)
    }

    async fn call(&mut self, records: &[&Record]) -> Result<Answer, Lost> {
        let began = Instant::now();
        let spans: Vec<_> = records
            .iter()
            .filter_map(|it| self.begin_span(it))
            .collect();
        let answer = function::call(&self.link, &self.consumer, &self.deadlocks, records).await;
        let is_repeated = matches!(answer, Ok(Answer::Passing(_)) | Err(_));
        self.consumer.calls.record(began, is_repeated);
        // Any event of a refused batch may be the cause. The smaller calls that follow get the spans.
        if records.len() == 1 || !matches!(answer, Ok(Answer::Refused(_))) {
            let code = answer
                .as_ref()
                .map_or(Some("no_answer"), Answer::error_code);
            spans.into_iter().for_each(|span| span.end(code));
        }
        answer
    }

    async fn due_letters(
        &mut self,
        except: &[i64],
        most: usize,
        order: IdOrder,
    ) -> Result<Vec<DeadLetter>, Lost> {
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
            .link
            .query(statements::due_letters(order), &values)
            .await?
        {
            due.push(dead_letters::from_row(&self.consumer, partition, &row).await?);
        }
        Ok(due)
    }

    async fn followers(
        &mut self,
        heads: &[DeadLetter],
        each: usize,
    ) -> Result<Vec<Vec<DeadLetter>>, Lost> {
        let (partition, each) = (self.open.unwrap_or_default(), each as i64);
        let ids: Vec<_> = heads.iter().map(|head| head.id).collect();
        let values: [Typed<'_>; 3] = [
            (&ids, Type::INT8_ARRAY),
            (&each, Type::INT8),
            (&LETTER_BYTES, Type::INT8),
        ];
        let mut followers = vec![Vec::new(); heads.len()];
        for row in self.link.query(statements::followers(), &values).await? {
            let head: i64 = row.try_get("head")?;
            let letter = dead_letters::from_row(&self.consumer, partition, &row).await?;
            followers[head as usize - 1].push(letter);
        }
        Ok(followers)
    }

    async fn end_letters(&mut self, ends: &[(i64, DeadLetterEnd)]) -> Result<(), Lost> {
        dead_letters::end(&self.link, ends)
    }

    async fn commit(&mut self, owned: &Owned, new: &[NewDeadLetter<'_>]) -> Result<Token, Lost> {
        let token = self.defer_commit(owned, new)?;
        self.finish_commit(new).await?;
        Ok(token)
    }

    async fn rollback(&mut self) -> Result<(), Lost> {
        self.end_with("ROLLBACK").await
    }
}

impl Lookup for Connection {
    async fn look_up(
        &mut self,
        owned: &Owned,
        records: &[&Record],
        gaps: VersionGaps,
    ) -> Result<Option<Known>, Lost> {
        let (link, consumer) = (&self.link, &self.consumer);
        let suffixes = self.plain.suffixes(link, consumer, records).await?;
        let aggregates = Versions::guarded(records, gaps);
        let known = inbox::look_up(link, consumer, owned, records, &suffixes);
        let versions = versions::read_with_gaps(link, consumer, &aggregates, gaps, false);
        let (known, versions) = join(known, versions).await;
        let known = known?;
        let versions = versions?;
        Ok(known.map(|known| Known { versions, ..known }))
    }

    async fn begin_ahead(&mut self, owned: &Owned) -> Result<bool, Lost> {
        self.open = Some(owned.partition);
        self.link.expire_plans()?;
        self.link.defer("BEGIN", &[])?;
        if self.deadlocks.is_recent() {
            // The topics of a consumer share its function, and so the rows that it changes.
            let name: [Typed<'_>; 1] = [(&self.consumer.configured_name, Type::TEXT)];
            self.link.defer(statements::TAKE_TURN, &name)?;
        }
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.token.0, Type::INT8),
        ];
        self.link.defer_fence(statements::LOCK, &values)?;
        Ok(true)
    }

    async fn commit_and_look_up(
        &mut self,
        owned: &Owned,
        new: &[NewDeadLetter<'_>],
        records: &[&Record],
        gaps: VersionGaps,
    ) -> Result<Option<(Token, Known)>, Lost> {
        if !self.confirm_owner().await? {
            return Ok(None);
        }
        let token = self.defer_commit(owned, new)?;
        let known = match records {
            [] => Some(Known::default()),
            _ => {
                self.look_up(&Owned { token, ..*owned }, records, gaps)
                    .await?
            }
        };
        self.finish_commit(new).await?;
        Ok(known.map(|known| (token, known)))
    }
}
