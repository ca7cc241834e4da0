//! One statement on an outbox table, in a transaction that ends with it.

use std::{
    ops::ControlFlow,
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt as _,
    future::{join, join3},
};
use tokio::task::coop::consume_budget;
use tokio_postgres::{Client, Error, Row, error::SqlState};

use super::give_way::{Patience, Watcher};
use crate::{
    base::table_name::TableName,
    postgres::{
        client::{conninfo::ConnInfo, error::explain, quote},
        outbox::{copy::Rows, read_only},
        slot::tables::no_table,
    },
};

#[derive(Debug)]
pub enum ReadError {
    /// The statement was cancelled, because another session waited for it.
    GaveWay(Error),
    Sql(Error),
    Other(anyhow::Error),
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        ReadError::Sql(error)
    }
}

impl From<anyhow::Error> for ReadError {
    fn from(error: anyhow::Error) -> Self {
        ReadError::Other(error)
    }
}

impl From<ReadError> for anyhow::Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::GaveWay(error) | ReadError::Sql(error) => explain(error),
            ReadError::Other(error) => error,
        }
    }
}

/// Another table has taken the name of the one that was described.
#[derive(Debug, thiserror::Error)]
#[error(
    "table {} was replaced or partitioned while walpost read it, so the read is incomplete. `walpost status` says what the new table needs",
    quote::table(.0)
)]
pub struct TableReplaced(pub TableName);

/// A table, the connection that reads it, and the way to a second one.
#[derive(Clone, Copy)]
pub struct TableAccess<'a> {
    pub client: &'a Client,
    pub info: &'a ConnInfo,
    pub table: &'a TableName,
    /// The table that the statements were written for. `None`: any table of this name will do.
    pub described_oid: Option<u32>,
}

impl<'a> TableAccess<'a> {
    /// `settings`: `SET LOCAL` statements, or nothing.
    pub async fn begin(
        self,
        settings: &str,
        patience: &Patience,
    ) -> anyhow::Result<Transaction<'a>> {
        match self.try_begin(settings, patience).await {
            Err(ReadError::Sql(error)) => {
                Err(explain(error)
                    .context(format!("cannot read table {}", quote::table(self.table))))
            }
            begun => Ok(begun?.ok_or_else(|| no_table(self.table))?),
        }
    }

    /// Like [`TableAccess::begin`], with the server's error as it is. `None`: the name is no table's.
    pub async fn try_begin(
        self,
        settings: &str,
        patience: &Patience,
    ) -> Result<Option<Transaction<'a>>, ReadError> {
        let client = self.client;
        let rollback = Rollback(Some(client));
        let identify =
            "SELECT pg_catalog.pg_backend_pid() AS pid, pg_catalog.now()::text AS began_at";
        let (oid, is_set, identity) = join3(
            read_only::begin(client, self.table),
            client.batch_execute(settings),
            client.query_typed_one(identify, &[]),
        )
        .await;
        let Some(oid) = oid? else {
            return Ok(None);
        };
        if self.described_oid.is_some_and(|described| described != oid) {
            return Err(ReadError::Other(TableReplaced(self.table.clone()).into()));
        }
        let identity = is_set.and(identity)?;
        let watcher = Watcher {
            info: self.info,
            pid: identity.try_get("pid")?,
            began_at: identity.try_get("began_at")?,
            patience: patience.limit(),
        };
        Ok(Some(Transaction {
            client,
            watcher,
            rollback,
        }))
    }
}

/// Ends a transaction, also one that is dropped by an error or a timeout.
struct Rollback<'a>(Option<&'a Client>);

impl Rollback<'_> {
    async fn run(mut self) -> Result<(), Error> {
        let Some(client) = self.0.take() else {
            return Ok(());
        };
        match client.batch_execute("ROLLBACK").await {
            // The signal that was meant for the read came late.
            Err(error) if is_cancellation(&error) => client.batch_execute("ROLLBACK").await,
            ended => ended,
        }
    }
}

impl Drop for Rollback<'_> {
    fn drop(&mut self) {
        if let Some(client) = self.0 {
            // The first poll queues the statement, and nothing needs its answer.
            let _ = client.batch_execute("ROLLBACK").now_or_never();
        }
    }
}

/// The table is locked, and one statement may read it. Its ROLLBACK is sent ahead of the answer, so
/// the server releases the lock while the last rows still travel.
pub struct Transaction<'a> {
    client: &'a Client,
    watcher: Watcher<'a>,
    rollback: Rollback<'a>,
}

impl Transaction<'_> {
    pub async fn query(self, text: &str) -> Result<Vec<Row>, ReadError> {
        let read = async {
            let (rows, ended) = join(self.client.query_typed(text, &[]), self.rollback.run()).await;
            Ok(rows.and_then(|rows| ended.map(|()| rows))?)
        };
        watched(&self.watcher, read).await
    }

    /// Passes each row to `on_row` as the tuple that the stream would carry. `on_row` must not wait
    /// or print. Returns the time from the first row to the last.
    pub async fn copy(
        self,
        select: &str,
        mut on_row: impl FnMut(Vec<u8>) -> anyhow::Result<ControlFlow<()>>,
    ) -> Result<Duration, ReadError> {
        let read = async {
            let mut rows = Rows::of(self.client, select).await?;
            let receive = async move {
                let mut first_at = None;
                let classify = |error: anyhow::Error| {
                    error
                        .downcast()
                        .map_or_else(ReadError::Other, ReadError::Sql)
                };
                while let Some(tuple) = rows.next().await.map_err(classify)? {
                    first_at.get_or_insert_with(Instant::now);
                    if on_row(tuple)?.is_break() {
                        break;
                    }
                    // Rows that are always ready would keep the watcher from running.
                    consume_budget().await;
                }
                Ok::<_, ReadError>(first_at.map_or(Duration::ZERO, |at| at.elapsed()))
            };
            let (ended, transfer) = join(self.rollback.run(), receive).await;
            let transfer = transfer?;
            ended?;
            Ok(transfer)
        };
        watched(&self.watcher, read).await
    }

    /// Returns all rows of a query that has few.
    pub async fn tuples(self, select: &str) -> Result<Vec<Vec<u8>>, ReadError> {
        let mut tuples = Vec::new();
        let keep = |tuple| {
            tuples.push(tuple);
            Ok(ControlFlow::Continue(()))
        };
        self.copy(select, keep).await?;
        Ok(tuples)
    }
}

async fn watched<T>(
    watcher: &Watcher<'_>,
    read: impl Future<Output = Result<T, ReadError>>,
) -> Result<T, ReadError> {
    let watched = watcher.watch(Box::pin(read)).await;
    match watched.result {
        Err(ReadError::Sql(error)) if watched.was_cancelled && is_cancellation(&error) => {
            Err(ReadError::GaveWay(error))
        }
        result => result,
    }
}

fn is_cancellation(error: &Error) -> bool {
    error.code() == Some(&SqlState::QUERY_CANCELED)
}
