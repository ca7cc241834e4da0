//! Moves due rows into the outbox. One statement deletes a row here and inserts it there, so it is
//! in exactly one table whatever fails, and whoever else moves rows.

use std::time::Duration;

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
            sql,
        },
        outbox::cleanup::ROLE_PATH,
    },
};

/// The server ends a statement that takes longer.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Below the usual `deadlock_timeout`, so that the mover gives way to the application.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// The outbox refused a row, so none moved. In a batch of one, that row was marked.
    Refused,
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
        // Statistics age quickly here, as time passes the values that they have sampled. The planner
        // then takes most rows for due, and would read and sort the whole table each second.
        let settings = format!(
            "-c lock_timeout={} -c statement_timeout={} -c enable_sort=off -c jit=off",
            LOCK_TIMEOUT.as_millis(),
            STATEMENT_TIMEOUT.as_millis()
        );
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

    /// Moves at most `limit` rows in one transaction, the earliest first.
    pub async fn move_batch(
        &self,
        delayed: &Delayed,
        attempt: Attempt,
        limit: u32,
    ) -> anyhow::Result<Batch> {
        let failed = match self.transact(delayed, attempt, limit).await {
            Ok(batch) => return Ok(batch),
            Err(failed) => failed,
        };
        // This fails only on a closed connection, whose transaction has ended too.
        let _ = self.client.batch_execute("ROLLBACK").await;
        match failed {
            Failed::Misfit(stop) => Err(stop.into()),
            Failed::Statement(error) if limit > 1 && refusal(&error).is_some() => {
                Ok(Batch::Refused)
            }
            Failed::Statement(error) => {
                // Only a new session sees that a database or a role has become writable.
                if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) {
                    self.socket.abort();
                }
                Err(explain_failure(error, delayed, &self.role))
            }
        }
    }

    async fn transact(
        &self,
        delayed: &Delayed,
        attempt: Attempt,
        limit: u32,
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
        if self.first_value(&begin).await?.is_some() {
            let layout = Layout::query(&self.client, delayed).await??;
            let rows = match attempt {
                Attempt::First => "failed_at IS NULL",
                Attempt::Retry => IS_TO_RETRY,
            };
            batch = if limit == 1 {
                self.move_or_mark(delayed, &layout, rows).await?
            } else {
                self.count(&move_sql(delayed, &layout, rows, limit)).await?
            };
        }
        self.client.batch_execute("COMMIT").await?;
        Ok(batch)
    }

    /// Moves the first due row that meets `rows`, or records why the outbox refuses it.
    async fn move_or_mark(
        &self,
        delayed: &Delayed,
        layout: &Layout,
        rows: &str,
    ) -> Result<Batch, Error> {
        let lock = format!("{}; SAVEPOINT locked", select_sql(delayed, rows, 1));
        let Some(no) = self.first_value(&lock).await? else {
            return Ok(Batch::Moved(0));
        };
        let row = format!("no = {}", literal(&no));
        let error = match self.count(&move_sql(delayed, layout, &row, 1)).await {
            Ok(batch) => return Ok(batch),
            Err(error) => error,
        };
        let Some(text) = refusal(&error) else {
            return Err(error);
        };
        self.client.batch_execute("ROLLBACK TO locked").await?;
        let mark = format!(
            "UPDATE {} SET failed_at = pg_catalog.now(), error = pg_catalog.left($1, 1000) WHERE {row} AND {IS_DUE} AND {}",
            table(&delayed.table),
            prepare_triggers(delayed)
        );
        let values = [(&text as _, Type::TEXT)];
        self.client.query_typed(&mark, &values).await?;
        Ok(Batch::Refused)
    }

    async fn count(&self, statement: &str) -> Result<Batch, Error> {
        let row = self.client.query_typed_one(statement, &[]).await?;
        Ok(Batch::Moved(row.try_get::<_, i32>(0)?.cast_unsigned()))
    }

    /// Runs statements, and returns the first value of the first row that one of them gives.
    async fn first_value(&self, statements: &str) -> Result<Option<String>, Error> {
        let messages = self.client.simple_query(statements).await?;
        Ok(messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        }))
    }
}

/// Lets the server check the rights and types of a move, without running it.
pub async fn rehearse(client: &Client, delayed: &Delayed, layout: &Layout) -> Result<(), Error> {
    let statement = move_sql(delayed, layout, "true", 1);
    client.batch_execute(&format!("EXPLAIN {statement}")).await
}

/// Returns the error's text if the row caused it: by a value, a constraint, a size that an index
/// cannot hold, or a trigger's `RAISE`. The detail is left out, because it quotes the payload.
fn refusal(error: &Error) -> Option<String> {
    let error = error.as_db_error()?;
    let code = error.code().code();
    let starts = ["22", "23", "54000", "P0001"];
    let is_of_row = starts.iter().any(|start| code.starts_with(start));
    is_of_row.then(|| format!("{} ({code})", error.message()))
}

fn select_sql(delayed: &Delayed, rows: &str, limit: u32) -> String {
    format!(
        "SELECT no, due_at FROM {} WHERE {IS_DUE} AND {rows} ORDER BY due_at, no LIMIT {limit} FOR UPDATE SKIP LOCKED",
        table(&delayed.table)
    )
}

fn move_sql(delayed: &Delayed, layout: &Layout, rows: &str, limit: u32) -> String {
    let (columns, values): (Vec<_>, Vec<_>) = layout.filled.iter().cloned().unzip();
    format!(
        "WITH due AS MATERIALIZED ({select}),
           gone AS (DELETE FROM {name} WHERE (no, due_at) IN (SELECT * FROM due) AND {IS_DUE} AND {prepare} RETURNING *),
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
    format!(
        "(SELECT pg_catalog.set_config('search_path', {first} || {ROLE_PATH}, true) || pg_catalog.set_config('enable_sort', 'on', true)) IS NOT NULL"
    )
}
