//! The consumer's database: statements of the handler `sql`, and the tables that keep what is settled.

pub mod statements;

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use futures_util::future::{join, join_all, join3};
use serde_json::{Map, Value};
use tokio::{task::AbortHandle, time::timeout};
use tokio_postgres::{
    Client, Row,
    error::{Severity, SqlState},
    types::{ToSql, Type},
};

use super::{
    consumer::{Consumer, Handler},
    core::{
        Answer, Cause, DeadLetter, DeadLetterEnd, Known, Lookup, NewDeadLetter, Owned, Record,
        Session, Token,
    },
    start,
};
use crate::{
    core::dead_letter::{
        model::Fault,
        stored::{headers_from_json, headers_to_json},
    },
    error::{Exit, Failure},
    postgres::{conninfo::ConnInfo, setup::explain},
    stop,
};

/// A paused process must not keep its partitions.
const SETTINGS: &str = "-c idle_in_transaction_session_timeout=10s";

/// Beyond `statement_timeout`: a server that says nothing for longer is not there any more, whatever becomes of the connection.
const SILENCE: Duration = Duration::from_secs(5);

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
    /// A call of this transaction made constraints immediate.
    has_called: bool,
    /// Owns the socket. It is aborted with the connection, so that the server ends a statement whose caller is gone.
    task: AbortHandle,
    /// A statement got no answer.
    hangs: AtomicBool,
}

impl Connection {
    pub async fn open(info: &ConnInfo, consumer: Arc<Consumer>) -> Result<Self, Failure> {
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
            has_called: false,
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
        let class = fault.as_ref().map(|fault| fault.class);
        let code = fault.as_ref().map(|fault| &fault.code);
        let text = fault.as_ref().map(|fault| &fault.text);
        let retry_after = letter.retry_after.map(|after| after.as_secs_f64());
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
            ],
        )
        .await
        .map(drop)
    }
}

/// Names and values as the function of a handler has them.
fn headers(record: &Record) -> Value {
    let Value::Array(entries) = headers_to_json(&record.headers) else {
        return Value::Null;
    };
    let entry = |entry: Value| match entry {
        Value::Array(pair) => match <[Value; 2]>::try_from(pair) {
            Ok([Value::String(name), value]) => Some((name, value)),
            _ => None,
        },
        _ => None,
    };
    Value::Object(entries.into_iter().filter_map(entry).collect::<Map<_, _>>())
}

/// What a failed call means.
fn answer(error: &tokio_postgres::Error) -> Result<Answer, ()> {
    // Without a SQLSTATE the connection is lost; so it is after an error that ends the session.
    let code = error.code().ok_or(())?;
    let db = error.as_db_error().ok_or(())?;
    // A function may raise the codes of a lost connection, too: of another server that it asks.
    if db.parsed_severity() != Some(Severity::Error) {
        return Err(());
    }
    let mut text = db.message().to_owned();
    if let Some(detail) = db.detail() {
        text = format!("{text}: {detail}");
    }
    let fault = Fault {
        class: "event",
        code: code.code().to_owned(),
        text,
    };
    Ok(match is_passing(code) {
        true => Answer::Passing(fault),
        false => Answer::Refused(fault),
    })
}

/// Whether the same call may succeed later.
fn is_passing(code: &SqlState) -> bool {
    let class = &code.code()[..2];
    matches!(class, "08" | "42" | "53" | "57")
        || [
            SqlState::T_R_SERIALIZATION_FAILURE,
            SqlState::T_R_DEADLOCK_DETECTED,
            SqlState::LOCK_NOT_AVAILABLE,
            SqlState::QUERY_CANCELED,
            SqlState::READ_ONLY_SQL_TRANSACTION,
        ]
        .contains(code)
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
        Ok(Owned {
            partition,
            token: Token(token),
            position: row.try_get(0)?,
            gaps_accepted: row.try_get(2)?,
        })
    }

    async fn begin(&mut self, owned: &Owned) -> Result<bool, Lost> {
        self.open = Some(owned.partition);
        self.has_called = false;
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.token.0, Type::INT8),
        ];
        let begun = self.run("BEGIN");
        let (begun, locked) = join(begun, self.query(statements::LOCK, &values)).await;
        begun?;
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
        let values: [Typed<'_>; 5] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&ids, Type::TEXT_ARRAY),
            (&offsets, Type::INT8_ARRAY),
            (&times, Type::INT8_ARRAY),
        ];
        // One after the other on the server: what is known is read after the claim.
        let claimed = self.query(statements::CLAIM, &values);
        let (claimed, known) = join(claimed, self.known(partition, records)).await;
        let (claimed, mut known) = (claimed?, known?);
        known.duplicates = offsets.into_iter().collect();
        for row in claimed {
            known.duplicates.remove(&row.try_get(0)?);
        }
        Ok(known)
    }

    async fn unclaim(&mut self, records: &[&Record]) -> Result<(), Lost> {
        let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
        let values: [Typed<'_>; 2] = [(&self.consumer.name, Type::TEXT), (&ids, Type::TEXT_ARRAY)];
        self.query(statements::UNCLAIM, &values).await.map(drop)
    }

    async fn call(&mut self, records: &[&Record]) -> Result<Answer, Lost> {
        let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
        let types: Vec<_> = records.iter().map(|record| &record.event_type).collect();
        let keys: Vec<_> = records.iter().map(|record| &record.key).collect();
        let times: Vec<_> = records.iter().map(|record| record.at).collect();
        let headers: Vec<_> = records.iter().map(|record| headers(record)).collect();
        let payloads: Vec<_> = records.iter().map(|record| &record.value).collect();
        let partitions: Vec<_> = records.iter().map(|record| record.partition).collect();
        let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
        let values: [Typed<'_>; 8] = [
            (&ids, Type::TEXT_ARRAY),
            (&types, Type::TEXT_ARRAY),
            (&keys, Type::BYTEA_ARRAY),
            (&times, Type::INT8_ARRAY),
            (&headers, Type::JSONB_ARRAY),
            (&payloads, Type::BYTEA_ARRAY),
            (&partitions, Type::INT4_ARRAY),
            (&offsets, Type::INT8_ARRAY),
        ];
        let Handler::Sql { call, .. } = &self.consumer.handler else {
            return Err(Lost(anyhow::anyhow!("the handler http calls by itself")));
        };
        // The last call left them immediate.
        let savepoint = match self.has_called {
            true => "SET CONSTRAINTS ALL DEFERRED; SAVEPOINT walpost",
            false => "SAVEPOINT walpost",
        };
        self.has_called = true;
        let asked = join3(
            self.client.batch_execute(savepoint),
            self.client.query_typed(call, &values),
            // A deferred constraint would fail at the commit, which does not tell which event broke it.
            self.client
                .batch_execute("SET CONSTRAINTS ALL IMMEDIATE; RELEASE SAVEPOINT walpost"),
        );
        let (saved, called, checked) = self.answer(2, asked).await?;
        saved?;
        // What fails first says why.
        let failed = called.map(drop).and(checked).err();
        let Some(error) = failed else {
            return Ok(Answer::Done);
        };
        let Ok(answer) = answer(&error) else {
            return Err(error.into());
        };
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
        let Some(row) = self.query(statements::letter(), &values).await?.pop() else {
            return Ok(None);
        };
        let headers: Value = row.try_get("headers")?;
        let attempts: i32 = row.try_get("attempts")?;
        Ok(Some(DeadLetter {
            id: row.try_get("id")?,
            attempts: attempts.unsigned_abs(),
            record: Record {
                partition,
                offset: row.try_get("offset")?,
                event_id: row.try_get("event_id")?,
                event_type: row.try_get("event_type")?,
                key: row.try_get("key")?,
                at: row.try_get("at")?,
                is_replay: false,
                headers: headers_from_json(&headers).map_err(|e| Lost(anyhow::anyhow!(e)))?,
                value: row.try_get("value")?,
                fault: None,
            },
        }))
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
            (&fault.class, Type::TEXT),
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
        Ok(Some(Known {
            duplicates: duplicates.collect(),
            ..known(row)?
        }))
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_resources_and_missing_migrations_pass_and_other_errors_are_the_events() {
        let passing =
            "40001 40P01 55P03 57014 53100 53200 53300 25006 42P01 42703 42501 08006 57P03";
        let permanent = "P0001 23505 23514 22P02 22P05 22012 40002 55000 25001 54000 XX000 AB123";
        for (codes, expected) in [(passing, true), (permanent, false)] {
            for code in codes.split(' ') {
                assert_eq!(is_passing(&SqlState::from_code(code)), expected, "{code}");
            }
        }
    }
}
