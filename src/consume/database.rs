//! The consumer's database: statements of the handler `sql`, and the tables that keep what is settled.

pub mod function;
pub mod statements;

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use futures_util::future::{join, join_all, join3};
use serde_json::Value;
use tokio::{task::AbortHandle, time::timeout};
use tokio_postgres::{
    Client, Row,
    error::SqlState,
    types::{ToSql, Type},
};
use tracing::{info, warn};

use super::{
    consumer::{Consumer, Handler},
    core::{
        Answer, Cause, DeadLetter, DeadLetterEnd, Known, Lookup, NewDeadLetter, Owned, Record,
        Session, Token,
    },
    deadlocks::Deadlocks,
    records::{LONGEST_ID, complete, reread},
    start,
};
use crate::{
    core::{
        codec::schema_id,
        record::stored::{headers_from_json, headers_to_json},
    },
    error::{Exit, Failure},
    postgres::client::{conninfo::ConnInfo, error::explain},
    stop,
};

/// A paused process must not keep its partitions.
const SETTINGS: &str = "-c idle_in_transaction_session_timeout=10s";

/// Beyond `statement_timeout`: a server that says nothing for longer is not there any more, whatever becomes of the connection.
const SILENCE: Duration = Duration::from_secs(5);

/// Dead letters whose ids are looked at in one statement.
const PAGE: i64 = 1000;

/// If the ids are in their values, a page ends with the dead letter that reaches this many bytes.
const PAGE_BYTES: i64 = 1 << 20;

/// Bytes of dead letters that follow another in its call, at most. More than a batch of records has, so that a key catches up.
const FOLLOWER_BYTES: i64 = 1 << 20;

/// With its type, so that no statement has to be prepared.
type Typed<'a> = (&'a (dyn ToSql + Sync), Type);

/// Why a transaction is over.
#[derive(Debug)]
pub struct Lost(pub anyhow::Error);

impl From<tokio_postgres::Error> for Lost {
    fn from(error: tokio_postgres::Error) -> Self {
        Lost(explain(error))
    }
}

/// A connection of a worker.
pub struct Connection {
    client: Client,
    consumer: Arc<Consumer>,
    /// The partition of the transaction that is open.
    open: Option<i32>,
    deadlocks: Arc<Deadlocks>,
    /// Owns the socket. It is aborted with the connection, so that the server ends a statement whose caller is gone.
    task: AbortHandle,
    /// A statement got no answer.
    hangs: AtomicBool,
}

impl Connection {
    pub(super) async fn open(
        info: &ConnInfo,
        consumer: Arc<Consumer>,
        deadlocks: Arc<Deadlocks>,
    ) -> Result<Self, Failure> {
        let settings = format!(
            "{SETTINGS} -c statement_timeout={}",
            consumer.timeout.as_millis().max(1)
        );
        let (client, task) = start::connect_with(info, &consumer, &settings).await?;
        // A function whose caller is gone needn't run to its end. Not every platform can tell.
        let check = "SET client_connection_check_interval = '5s'";
        if timeout(SILENCE, client.batch_execute(check)).await.is_err() {
            task.abort();
            let error = anyhow::anyhow!("PostgreSQL does not answer on a new connection");
            return Err(Failure::Passing(error));
        }
        Ok(Connection {
            client,
            consumer,
            open: None,
            deadlocks,
            task,
            hangs: AtomicBool::new(false),
        })
    }

    /// No transaction is open, so that another partition may use it.
    pub fn is_free(&self) -> bool {
        self.open.is_none() && !self.client.is_closed() && !self.hangs.load(Ordering::Relaxed)
    }

    /// Waits for the answer to statements that were sent together. `slow`: how many of them may take up to `consumer.timeout`.
    async fn answer<T>(&self, slow: u32, asked: impl Future<Output = T>) -> Result<T, Lost> {
        let limit = self.consumer.timeout * slow + SILENCE;
        timeout(limit, asked).await.map_err(|_| {
            self.hangs.store(true, Ordering::Relaxed);
            let seconds = limit.as_secs();
            Lost(anyhow::anyhow!(
                "PostgreSQL has not answered for {seconds} s"
            ))
        })
    }

    async fn query(&self, text: &str, values: &[Typed<'_>]) -> Result<Vec<Row>, Lost> {
        Ok(self
            .answer(1, self.client.query_typed(text, values))
            .await??)
    }

    async fn run(&self, text: &str) -> Result<(), Lost> {
        Ok(self.answer(1, self.client.batch_execute(text)).await??)
    }

    /// Records that Kafka does not have this offset.
    pub async fn refused(&self, owned: &Owned, offset: i64) -> Result<(), Lost> {
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&offset, Type::INT8),
            (&owned.gaps_accepted, Type::INT4),
        ];
        self.query(statements::REFUSED, &values).await.map(drop)
    }

    async fn known(&self, partition: i32, records: &[&Record]) -> Result<Known, Lost> {
        let (ids, keys) = names(records);
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&ids, Type::TEXT_ARRAY),
            (&keys, Type::BYTEA_ARRAY),
        ];
        let rows = self.query(statements::known(), &values).await?;
        known(rows.first().context("no answer").map_err(Lost)?)
    }

    async fn insert(&self, letter: &NewDeadLetter<'_>) -> Result<(), Lost> {
        let record = letter.record;
        let headers = headers_to_json(&record.headers);
        let fault = match &letter.cause {
            Cause::Failed(fault) => Some(fault.clone()),
            Cause::Waits(wait) => wait.fault(),
        };
        let is_held = fault.is_none();
        let class = fault.as_ref().map(|fault| fault.class.name());
        let code = fault.as_ref().map(|fault| &fault.code);
        let text = fault.as_ref().map(|fault| &fault.text);
        let retry_after = letter.retry_after.map(|after| after.as_secs_f64());
        let status = letter.status().name();
        self.query(
            statements::insert_letter(),
            &[
                (&self.consumer.name, Type::TEXT),
                (&record.event_id, Type::TEXT),
                (&record.event_type, Type::TEXT),
                (&record.partition, Type::INT4),
                (&record.offset, Type::INT8),
                (&record.key, Type::BYTEA),
                (&headers, Type::JSONB),
                (&record.value, Type::BYTEA),
                (&record.at, Type::INT8),
                (&is_held, Type::BOOL),
                (&class, Type::TEXT),
                (&code, Type::TEXT),
                (&text, Type::TEXT),
                (&retry_after, Type::FLOAT8),
                (&status, Type::TEXT),
            ],
        )
        .await
        .map(drop)
    }

    /// A row with the columns that a call needs of a dead letter.
    async fn dead_letter(&self, row: &Row) -> Result<DeadLetter, Lost> {
        let headers: Value = row.try_get("headers")?;
        let attempts: i32 = row.try_get("attempts")?;
        let mut record = Record {
            partition: self.open.unwrap_or_default(),
            offset: row.try_get("offset")?,
            event_id: row.try_get("event_id")?,
            event_type: row.try_get("event_type")?,
            key: row.try_get("key")?,
            at: row.try_get("at")?,
            headers: headers_from_json(&headers).map_err(|e| Lost(anyhow::anyhow!(e)))?,
            value: row.try_get("value")?,
            ..Record::default()
        };
        let mut fault = None;
        if let Some(decoder) = &self.consumer.decoder {
            let decoded = decoder.decode_again(&mut record).await;
            fault = decoded.map_err(|failure| Lost(failure.into()))?;
        }
        let mut record = reread(record, &self.consumer.event_id, &self.consumer.event_type);
        record.fault = fault.or(record.fault);
        Ok(DeadLetter {
            id: row.try_get("id")?,
            attempts: attempts.unsigned_abs(),
            record: complete(record, &self.consumer),
        })
    }

    /// Gives open dead letters the ids that `consumer.event_id` names today. It happens before any
    /// record is read, so that a repeat of such an event finds its claim.
    async fn update_ids(&mut self, owned: &Owned) -> Result<(), Lost> {
        let consumer = self.consumer.clone();
        let attribute = &consumer.event_id;
        let (name, with_values) = (attribute.name(), attribute.is_in_payload());
        let mut after = 0_i64;
        loop {
            let values: [Typed<'_>; 7] = [
                (&consumer.name, Type::TEXT),
                (&owned.partition, Type::INT4),
                (&name, Type::TEXT),
                (&after, Type::INT8),
                (&PAGE, Type::INT8),
                (&with_values, Type::BOOL),
                (&PAGE_BYTES, Type::INT8),
            ];
            let page = self.query(statements::letter_ids(), &values).await?;
            if page.is_empty() {
                return Ok(());
            }
            let mut changed = Vec::new();
            for row in &page {
                after = row.try_get(0)?;
                let (stored, header): (&str, Option<&str>) = (row.try_get(1)?, row.try_get(2)?);
                let value: Option<&[u8]> = row.try_get(3)?;
                let mut json = None;
                if let Some(decoder) = &consumer.decoder {
                    // An outage must not keep the partition's other events from being applied.
                    json = decoder.value(value).await.ok().flatten();
                }
                let today = header.map(Cow::Borrowed).or_else(|| match &json {
                    Some(Ok(json)) => Some(Cow::Owned(attribute.in_payload(json)?.into_owned())),
                    _ => attribute.in_payload(value?),
                });
                let today =
                    today.filter(|id| *id != stored && (1..=LONGEST_ID).contains(&id.len()));
                changed.extend(today.map(|event_id| (after, event_id)));
            }
            if !changed.is_empty() {
                self.rename(owned, &changed).await?;
            }
        }
    }

    /// Gives dead letters these event ids, in order. One whose event is known already is a repeat, and is resolved.
    async fn rename(&mut self, owned: &Owned, letters: &[(i64, Cow<'_, str>)]) -> Result<(), Lost> {
        if !self.begin(owned).await? {
            return Ok(());
        }
        let mut repeats = 0;
        for (id, event_id) in letters {
            let values: [Typed<'_>; 2] = [(id, Type::INT8), (event_id, Type::TEXT)];
            if self.query(statements::RENAME, &values).await?.is_empty() {
                self.resolve_all(&[*id]).await?;
                self.query(statements::RELEASE, &values[..1]).await?;
                repeats += 1;
            }
        }
        self.run("COMMIT").await?;
        self.open = None;
        let (count, attribute) = (letters.len(), &self.consumer.event_id);
        info!(
            partition = owned.partition,
            "{count} dead letters have their ids in {attribute}; {repeats} of them are repeats, and are resolved"
        );
        Ok(())
    }

    async fn resolve_all(&self, ids: &[i64]) -> Result<(), Lost> {
        let values: [Typed<'_>; 1] = [(&ids, Type::INT8_ARRAY)];
        self.query(statements::resolve_all(), &values)
            .await
            .map(drop)
    }

    /// Warns of duplicates that are probably other events: a repeat has the key of its first record.
    async fn compare_keys(&self, records: &[&Record], known: &Known) -> Result<(), Lost> {
        let is_keyed_duplicate =
            |r: &&&Record| r.key.is_some() && known.duplicates.contains(&r.offset);
        let records: Vec<_> = records.iter().filter(is_keyed_duplicate).collect();
        let Some(partition) = records.first().map(|record| record.partition) else {
            return Ok(());
        };
        let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
        let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
        let keys: Vec<_> = records.iter().map(|record| key_hash(record)).collect();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&ids, Type::TEXT_ARRAY),
            (&offsets, Type::INT8_ARRAY),
            (&keys, Type::INT4_ARRAY),
        ];
        let rows = self.query(statements::OTHER_KEY, &values).await?;
        let Some(row) = rows.first() else {
            return Ok(());
        };
        let (event_id, offset): (&str, i64) = (row.try_get(0)?, row.try_get(1)?);
        let (first_partition, first_offset): (i32, i64) = (row.try_get(2)?, row.try_get(3)?);
        warn!(
            event_id,
            records = rows.len(),
            "record {partition}/{offset} has the event id of record {first_partition}/{first_offset}, but another key, \
            and is not applied: event ids must be unique in the topic; consumer.event_id names their header"
        );
        Ok(())
    }

    /// Whether PostgreSQL refuses the record's value as `jsonb`. It leaves savepoint `walpost` to be rolled back to.
    async fn refuses_value(&self, record: &Record) -> Result<bool, Lost> {
        self.run("ROLLBACK TO SAVEPOINT walpost").await?;
        let values: [Typed<'_>; 1] = [(&record.value, Type::BYTEA)];
        let converted = self.client.query_typed(statements::PAYLOAD, &values);
        let error = self.answer(1, converted).await?.err();
        Ok(error.is_some_and(|error| matches!(function::answer(&error), Ok(Answer::Refused(_)))))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.is_free() {
            self.task.abort();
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
        let rows = self.query(statements::TAKE_OVER, &values).await?;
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
            let why = format!("partition {partition}{}", start::REFUSED);
            return Err(Lost(start::missing(&self.consumer, &why, start::GO_ON)));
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
        self.open = Some(owned.partition);
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.token.0, Type::INT8),
        ];
        let begun = self.run("BEGIN");
        let turn = async {
            if self.deadlocks.is_recent() {
                // The topics of a consumer share its function, and so the rows that it changes.
                let name: [Typed<'_>; 1] = [(&self.consumer.configured_name, Type::TEXT)];
                self.query(statements::TAKE_TURN, &name).await?;
            }
            Ok::<(), Lost>(())
        };
        let locked = self.query(statements::LOCK, &values);
        let (begun, turn, locked) = join3(begun, turn, locked).await;
        begun.and(turn)?;
        let is_ours = !locked?.is_empty();
        if !is_ours {
            self.rollback().await?;
        }
        Ok(is_ours)
    }

    async fn rest(&mut self, owned: &Owned) -> Result<Option<bool>, Lost> {
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.token.0, Type::INT8),
        ];
        let rows = self.query(statements::rest(), &values).await?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    async fn claim(&mut self, records: &[&Record]) -> Result<Known, Lost> {
        let partition = self.open.unwrap_or_default();
        let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
        let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
        let times: Vec<_> = records.iter().map(|record| record.at).collect();
        let keys: Vec<_> = records.iter().map(|record| key_hash(record)).collect();
        let values: [Typed<'_>; 6] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&ids, Type::TEXT_ARRAY),
            (&offsets, Type::INT8_ARRAY),
            (&times, Type::INT8_ARRAY),
            (&keys, Type::INT4_ARRAY),
        ];
        // One after the other on the server: what is known is read after the claim.
        let claimed = self.query(statements::CLAIM, &values);
        let (claimed, known) = join(claimed, self.known(partition, records)).await;
        let (claimed, mut known) = (claimed?, known?);
        known.duplicates = offsets.into_iter().collect();
        for row in claimed {
            known.duplicates.remove(&row.try_get(0)?);
        }
        self.compare_keys(records, &known).await?;
        Ok(known)
    }

    async fn unclaim(&mut self, records: &[&Record]) -> Result<(), Lost> {
        let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
        let values: [Typed<'_>; 2] = [(&self.consumer.name, Type::TEXT), (&ids, Type::TEXT_ARRAY)];
        self.query(statements::UNCLAIM, &values).await.map(drop)
    }

    async fn versions(&mut self, keys: &[&[u8]]) -> Result<Vec<(Vec<u8>, i64)>, Lost> {
        let values: [Typed<'_>; 2] = [
            (&self.consumer.name, Type::TEXT),
            (&keys, Type::BYTEA_ARRAY),
        ];
        if self.open.is_some() {
            self.query(statements::LOCK_VERSIONS, &values).await?;
        }
        let rows = self.query(statements::VERSIONS, &values).await?;
        rows.iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect()
    }

    async fn raise_versions(&mut self, versions: &HashMap<Vec<u8>, i64>) -> Result<(), Lost> {
        let (keys, versions): (Vec<&Vec<u8>>, Vec<&i64>) = versions.iter().unzip();
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&keys, Type::BYTEA_ARRAY),
            (&versions, Type::INT8_ARRAY),
        ];
        self.query(statements::RAISE_VERSIONS, &values)
            .await
            .map(drop)
    }

    async fn call(&mut self, records: &[&Record]) -> Result<Answer, Lost> {
        let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
        let types: Vec<_> = records.iter().map(|record| &record.event_type).collect();
        let keys = records.iter().map(|record| record.key.as_deref());
        let keys: Vec<_> = keys.map(|key| key.map(function::key)).collect();
        let times: Vec<_> = records.iter().map(|record| record.at).collect();
        let headers: Vec<_> = records
            .iter()
            .map(|record| function::headers(record))
            .collect();
        let payloads: Vec<_> = records.iter().map(|record| &record.value).collect();
        let partitions: Vec<_> = records.iter().map(|record| record.partition).collect();
        let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
        let values: [Typed<'_>; 8] = [
            (&ids, Type::TEXT_ARRAY),
            (&types, Type::TEXT_ARRAY),
            (&keys, Type::TEXT_ARRAY),
            (&times, Type::INT8_ARRAY),
            (&headers, Type::JSONB_ARRAY),
            (&payloads, Type::BYTEA_ARRAY),
            (&partitions, Type::INT4_ARRAY),
            (&offsets, Type::INT8_ARRAY),
        ];
        let Handler::Sql { call, .. } = &self.consumer.handler else {
            return Err(Lost(anyhow::anyhow!("the handler http calls by itself")));
        };
        let asked = join3(
            self.client.batch_execute("SAVEPOINT walpost"),
            self.client.query_typed(call, &values),
            self.client.batch_execute(statements::CHECK_CONSTRAINTS),
        );
        let (saved, called, checked) = self.answer(2, asked).await?;
        saved?;
        // What fails first says why.
        let failed = called.map(drop).and(checked).err();
        let Some(error) = failed else {
            return Ok(Answer::Done);
        };
        let Ok(mut answer) = function::answer(&error) else {
            return Err(error.into());
        };
        if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) {
            self.deadlocks.record();
        }
        // A data exception or an exceeded limit may have come before the function was called.
        if let (Answer::Refused(fault), [record]) = (&mut answer, records)
            && matches!(&fault.code[..2], "22" | "54")
            && self.refuses_value(record).await?
        {
            let what = "the record's value cannot become the jsonb of (walpost.event).payload";
            let has_bom =
                (record.value.as_deref()).is_some_and(|value| value.starts_with(b"\xef\xbb\xbf"));
            fault.text = if has_bom {
                format!(
                    "{what}: it begins with a byte order mark (BOM), which its producer must leave out"
                )
            } else {
                format!("{what}: {}", fault.text)
            };
            if record.value.as_deref().and_then(schema_id).is_some() {
                fault.text += "; it looks like Confluent's wire format: add `[registry]`, and do not set `decode = \"none\"`";
            }
        }
        self.run("ROLLBACK TO SAVEPOINT walpost; RELEASE SAVEPOINT walpost")
            .await?;
        Ok(answer)
    }

    async fn letter(&mut self, except: &[i64]) -> Result<Option<DeadLetter>, Lost> {
        let partition = self.open.unwrap_or_default();
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&except, Type::INT8_ARRAY),
        ];
        let row = self.query(statements::letter(), &values).await?.pop();
        match row {
            Some(row) => self.dead_letter(&row).await.map(Some),
            None => Ok(None),
        }
    }

    async fn followers(
        &mut self,
        letter: &DeadLetter,
        most: usize,
    ) -> Result<Vec<DeadLetter>, Lost> {
        let most = most as i64;
        let values: [Typed<'_>; 6] = [
            (&self.consumer.name, Type::TEXT),
            (&letter.record.partition, Type::INT4),
            (&letter.record.key, Type::BYTEA),
            (&letter.id, Type::INT8),
            (&most, Type::INT8),
            (&FOLLOWER_BYTES, Type::INT8),
        ];
        let rows = self.query(statements::followers(), &values).await?;
        let mut letters = Vec::new();
        for row in &rows {
            letters.push(self.dead_letter(row).await?);
        }
        Ok(letters)
    }

    async fn resolve(&mut self, followers: &[DeadLetter]) -> Result<(), Lost> {
        let ids: Vec<_> = followers.iter().map(|letter| letter.id).collect();
        self.resolve_all(&ids).await
    }

    async fn end_letter(&mut self, id: i64, end: &DeadLetterEnd) -> Result<(), Lost> {
        let DeadLetterEnd::Failed(fault, retry_after) = end else {
            let values: [Typed<'_>; 1] = [(&id, Type::INT8)];
            self.query(statements::resolve(), &values).await?;
            return self.query(statements::RELEASE, &values).await.map(drop);
        };
        let retry_after = retry_after.map(|after| after.as_secs_f64());
        let status = end.change().target().name();
        let values: [Typed<'_>; 6] = [
            (&id, Type::INT8),
            (&fault.class.name(), Type::TEXT),
            (&fault.code, Type::TEXT),
            (&fault.text, Type::TEXT),
            (&retry_after, Type::FLOAT8),
            (&status, Type::TEXT),
        ];
        self.query(statements::fail(), &values).await.map(drop)
    }

    async fn commit(
        &mut self,
        owned: &Owned,
        letters: &[NewDeadLetter<'_>],
    ) -> Result<Token, Lost> {
        for written in join_all(letters.iter().map(|letter| self.insert(letter))).await {
            written?;
        }
        let token: i64 = rand::random();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.position, Type::INT8),
            (&token, Type::INT8),
        ];
        let moved = self.query(statements::MOVE, &values);
        // Of a transaction that failed it makes a rollback: what was written before tells.
        let (moved, committed) = join(moved, self.run("COMMIT")).await;
        moved?;
        committed?;
        self.open = None;
        Ok(Token(token))
    }

    async fn rollback(&mut self) -> Result<(), Lost> {
        self.run("ROLLBACK").await?;
        self.open = None;
        Ok(())
    }
}

impl Lookup for Connection {
    async fn look_up(&mut self, owned: &Owned, records: &[&Record]) -> Result<Option<Known>, Lost> {
        let (ids, keys) = names(records);
        let values: [Typed<'_>; 5] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&ids, Type::TEXT_ARRAY),
            (&keys, Type::BYTEA_ARRAY),
            (&owned.token.0, Type::INT8),
        ];
        let rows = self.query(statements::look_up(), &values).await?;
        let Some(row) = rows.first() else {
            return Ok(None);
        };
        let there: HashSet<&str> = row.try_get::<_, Vec<&str>>(4)?.into_iter().collect();
        let there = |record: &&&Record| there.contains(record.event_id.as_str());
        let duplicates = records.iter().filter(there).map(|record| record.offset);
        let known = Known {
            duplicates: duplicates.collect(),
            ..known(row)?
        };
        self.compare_keys(records, &known).await?;
        Ok(Some(known))
    }
}

/// Column `key_hash` of the inbox.
fn key_hash(record: &Record) -> Option<i32> {
    let [a, b, c, d, ..] = openssl::sha::sha256(record.key.as_deref()?);
    Some(i32::from_be_bytes([a, b, c, d]))
}

/// Event ids, and each key once.
fn names<'a>(records: &[&'a Record]) -> (Vec<&'a str>, Vec<&'a [u8]>) {
    let ids = records.iter().map(|record| record.event_id.as_str());
    let mut keys: Vec<_> = records.iter().filter_map(|r| r.key.as_deref()).collect();
    keys.sort_unstable();
    keys.dedup();
    (ids.collect(), keys)
}

/// The columns of [`statements::known`].
fn known(row: &Row) -> Result<Known, Lost> {
    Ok(Known {
        forgotten: row.try_get(0)?,
        forgotten_anywhere: row.try_get(1)?,
        with_letter: row.try_get::<_, Vec<String>>(2)?.into_iter().collect(),
        held: row.try_get::<_, Vec<Vec<u8>>>(3)?.into_iter().collect(),
        ..Known::default()
    })
}
