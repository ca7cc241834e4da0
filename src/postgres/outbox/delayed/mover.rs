//! Moves due rows into the outbox. One statement deletes a row here and inserts it there, so it is
//! in exactly one table whatever fails, and whoever else moves rows.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::AbortHandle;
use tokio_postgres::{Client, Error, SimpleQueryMessage, error::SqlState, types::Type};

use super::{Backlog, IS_DUE, IS_TO_RETRY, backlog, explain_failure, layout::Layout};
use crate::{
    base::error::Stop,
    config::Delayed,
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::explain,
            quote::{ident, literal, table},
            settings, sql,
        },
        outbox::cleanup::role_search_path,
    },
};

/// The server ends a statement that takes longer.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Below the usual `deadlock_timeout`, so that the mover gives way to the application.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// The most rows that one transaction tries one by one. Each is a subtransaction, and more than 64
/// of those slow down the snapshots of all sessions.
pub const SINGLE_ROWS: u32 = 50;

/// Which of the due rows a batch takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    First,
    Retry,
}

/// The result of one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Batch {
    /// This many rows moved. None do while another mover has the table.
    Moved(u32),
    /// This many rows were tried one by one, and each was moved or marked.
    Tried(u32),
}

/// Why a transaction failed without marking a row.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error(transparent)]
    Statement(#[from] Error),
    #[error(transparent)]
    Misfit(#[from] Stop),
}

/// A session that moves the rows of any number of tables.
pub struct Mover {
    client: Client,
    socket: AbortHandle,
    role: String,
}

impl Drop for Mover {
    fn drop(&mut self) {
        self.socket.abort();
    }
}

impl Mover {
    pub async fn connect(info: &ConnInfo) -> anyhow::Result<Mover> {
        let settings = settings::delayed_options(LOCK_TIMEOUT, STATEMENT_TIMEOUT);
        // Defaults and triggers must see the time zone that they see in the application's sessions.
        let info = &info.keeping_time_zone();
        let (client, socket) = sql::connect_to_abort(info, "walpost:delayed", &settings).await?;
        let mover = Mover {
            client,
            socket,
            role: info.user.clone(),
        };
        // A move frees no WAL, so it waits in a read-only database, as the application does.
        let reset = "RESET default_transaction_read_only";
        mover.client.batch_execute(reset).await.map_err(explain)?;
        Ok(mover)
    }

    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    pub async fn backlog(&self, delayed: &Delayed) -> anyhow::Result<Backlog> {
        let read = backlog(&self.client, delayed).await;
        read.map_err(|error| explain_failure(error, delayed, &self.role))
    }

    /// Moves at most `limit` rows in one transaction, the earliest first. If the outbox refuses
    /// them together, the first ones are tried one by one.
    pub async fn move_batch(
        &self,
        delayed: &Delayed,
        attempt: Attempt,
        limit: u32,
    ) -> anyhow::Result<Batch> {
        let rows = match attempt {
            Attempt::First => "failed_at IS NULL",
            Attempt::Retry => IS_TO_RETRY,
        };
        let mut result = self.transact(delayed, rows, limit, limit == 1).await;
        if matches!(&result, Err(Failed::Statement(error)) if refusal(error, false).is_some()) {
            self.roll_back().await;
            result = self
                .transact(delayed, rows, limit.min(SINGLE_ROWS), true)
                .await;
        }
        if result.is_err() {
            self.roll_back().await;
        }
        result.map_err(|failed| match failed {
            Failed::Misfit(stop) => stop.into(),
            Failed::Statement(error) => {
                // Only a new session sees that a database or a role has become writable.
                if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) {
                    self.socket.abort();
                }
                explain_failure(error, delayed, &self.role)
            }
        })
    }

    async fn roll_back(&self) {
        // This fails only on a closed connection, whose transaction has ended too.
        let _ = self.client.batch_execute("ROLLBACK").await;
    }

    async fn transact(
        &self,
        delayed: &Delayed,
        rows: &str,
        limit: u32,
        one_by_one: bool,
    ) -> Result<Batch, Failed> {
        let (name, outbox) = (table(&delayed.table), table(&delayed.outbox));
        // The table locks keep the columns as they are. Deferred constraints must fail before the
        // commit, while their row can still be marked.
        let begin = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET CONSTRAINTS ALL IMMEDIATE;
             LOCK TABLE ONLY {name}, ONLY {outbox} IN ROW EXCLUSIVE MODE;
             SELECT 1 WHERE pg_catalog.pg_try_advisory_xact_lock(pg_catalog.hashtext('walpost.delayed'), {}::pg_catalog.regclass::oid::bigint::bit(32)::int4)",
            literal(&name)
        );
        let mut batch = Batch::Moved(0);
        if !self.first_column(&begin).await?.is_empty() {
            let layout = Layout::query(&self.client, delayed).await??;
            batch = if one_by_one {
                self.move_or_mark(delayed, &layout, rows, limit).await?
            } else {
                let statement = move_sql(delayed, &layout, rows, limit);
                let row = self.client.query_typed_one(&statement, &[]).await?;
                Batch::Moved(row.try_get::<_, i32>(0)?.cast_unsigned())
            };
        }
        self.client.batch_execute("COMMIT").await?;
        Ok(batch)
    }

    /// Moves each of the first due rows that meet `rows`, or records why the outbox refuses it.
    /// The moves are sent together, in order, so that all cost one round trip.
    async fn move_or_mark(
        &self,
        delayed: &Delayed,
        layout: &Layout,
        rows: &str,
        limit: u32,
    ) -> Result<Batch, Error> {
        let lock = format!("{}; SAVEPOINT moved", select_sql(delayed, rows, limit));
        let numbers = self.first_column(&lock).await?;
        // A move that succeeds advances the savepoint. The next one undoes a move that failed.
        let statement = |no: &String| {
            format!(
                "ROLLBACK TO moved; {}; RESET search_path; RESET enable_sort; RELEASE moved; SAVEPOINT moved",
                move_sql(delayed, layout, &format!("no = {}", literal(no)), 1)
            )
        };
        let mut statements: Vec<_> = numbers.iter().map(statement).collect();
        statements.push("ROLLBACK TO moved; RELEASE moved".into());
        let moves: Vec<_> = statements
            .iter()
            .map(|text| self.client.batch_execute(text))
            .collect();
        let mut results = join_all(moves).await;
        let released = results.pop();
        let (mut refused, mut errors) = (Vec::new(), Vec::new());
        for (no, result) in numbers.iter().zip(results) {
            if let Err(error) = result {
                errors.push(refusal(&error, limit == 1).ok_or(error)?);
                refused.push(no.clone());
            }
        }
        released.transpose()?;
        if !refused.is_empty() {
            self.mark(delayed, &refused, &errors).await?;
        }
        Ok(Batch::Tried(numbers.len() as u32))
    }

    async fn mark(
        &self,
        delayed: &Delayed,
        numbers: &[String],
        errors: &[String],
    ) -> Result<(), Error> {
        // Constants without a type take the column's, so the index serves.
        let constants: Vec<_> = numbers.iter().map(|no| literal(no)).collect();
        let statement = format!(
            "UPDATE {} SET failed_at = pg_catalog.now(), error = pg_catalog.left($2[pg_catalog.array_position($1, no::text)], 1000)
             WHERE no IN ({}) AND {IS_DUE} AND {}",
            table(&delayed.table),
            constants.join(", "),
            prepare_triggers(delayed)
        );
        let values = [
            (&numbers as _, Type::TEXT_ARRAY),
            (&errors as _, Type::TEXT_ARRAY),
        ];
        self.client.query_typed(&statement, &values).await.map(drop)
    }

    /// Runs statements, and returns the first value of each row that they give.
    async fn first_column(&self, statements: &str) -> Result<Vec<String>, Error> {
        let messages = self.client.simple_query(statements).await?;
        let values = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        Ok(values.collect())
    }
}

/// Lets the server check the rights and types of a move, without running it.
pub async fn rehearse(client: &Client, delayed: &Delayed, layout: &Layout) -> Result<(), Error> {
    let statement = move_sql(delayed, layout, "true", 1);
    client.batch_execute(&format!("EXPLAIN {statement}")).await
}

/// Returns the error's text unless the server or our own statement is known to have caused it. A
/// needless mark only delays one row by a minute, but a missing one holds up all rows. The detail
/// is left out, because it quotes the payload. `is_alone`: the transaction has one row.
fn refusal(error: &Error, is_alone: bool) -> Option<String> {
    let error = error.as_db_error()?;
    let code = error.code().code();
    let is_of_row = match code.get(..2)? {
        // A trigger can raise any code.
        _ if error.routine() == Some("exec_stmt_raise") => true,
        // A batch may be too slow for its size alone.
        _ if *error.code() == SqlState::QUERY_CANCELED => is_alone,
        "08" | "25" | "40" | "53" | "57" | "58" => false,
        _ if *error.code() == SqlState::LOCK_NOT_AVAILABLE => false,
        // Rights, names and types: an error in a function has a context, one of our statement has none.
        "42" => error.where_().is_some(),
        _ => true,
    };
    is_of_row.then(|| format!("{} ({code})", error.message()))
}

fn select_sql(delayed: &Delayed, rows: &str, limit: u32) -> String {
    format!(
        "SELECT no, due_at FROM {} WHERE {IS_DUE} AND {rows} ORDER BY due_at, no LIMIT {limit} FOR UPDATE SKIP LOCKED",
        table(&delayed.table)
    )
}

/// The DELETE must not test `due_at` again. If the statistics lack the due rows, the planner would then compare each of them
/// with the whole batch.
fn move_sql(delayed: &Delayed, layout: &Layout, rows: &str, limit: u32) -> String {
    let (columns, values): (Vec<_>, Vec<_>) = layout.filled.iter().cloned().unzip();
    format!(
        "WITH due AS MATERIALIZED ({select}),
           gone AS (DELETE FROM {name} WHERE (no, due_at) IN (SELECT * FROM due) AND {prepare} RETURNING *),
           moved AS (INSERT INTO {outbox} ({columns}) SELECT {values} FROM gone ORDER BY gone.due_at, gone.no)
         SELECT count(*)::int4 FROM gone",
        select = select_sql(delayed, rows, limit),
        name = table(&delayed.table),
        prepare = prepare_triggers(delayed),
        outbox = table(&delayed.outbox),
        columns = columns.join(", "),
        values = values.join(", "),
    )
}

/// Returns a condition that is always true. It gives triggers the `search_path` that clean-up gives
/// them, and the usual planner, but only after our own statement is resolved and planned.
fn prepare_triggers(delayed: &Delayed) -> String {
    let first = literal(&format!("pg_catalog, {}, ", ident(&delayed.outbox.schema)));
    let role_path = role_search_path();
    format!(
        "(SELECT pg_catalog.set_config('search_path', {first} || {role_path}, true) || pg_catalog.set_config('enable_sort', 'on', true)) IS NOT NULL"
    )
}
