//! Ends a read for which another session waits, and decides whether it is tried again.

use std::time::Duration;

use futures_util::future::join;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::Type;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::{
    base::table_name::TableName,
    postgres::client::{conninfo::ConnInfo, error::explain, script::sql_file, sql},
};

const FIRST_PATIENCE: Duration = Duration::from_secs(2);
const TRIES: u32 = 3;

const LOOK_EVERY: Duration = Duration::from_millis(200);
const LOOK_WITHIN: Duration = Duration::from_secs(5);

/// How long one read may keep other sessions waiting.
pub struct Patience {
    limit: Duration,
    /// `None`: the read has to succeed.
    tries_left: Option<u32>,
}

impl Patience {
    /// For work that has sent and changed nothing.
    pub fn giving_up() -> Patience {
        Patience {
            limit: FIRST_PATIENCE,
            tries_left: Some(TRIES),
        }
    }

    /// For work that must be finished. The limit doubles until the read fits into it.
    pub fn doubling() -> Patience {
        Patience {
            limit: FIRST_PATIENCE,
            tries_left: None,
        }
    }

    pub(super) fn limit(&self) -> Duration {
        self.limit
    }

    /// Counts a read that gave way. Returns `false` if that was its last try.
    pub fn try_again(&mut self, table: &TableName) -> bool {
        if let Some(left) = &mut self.tries_left {
            *left = left.saturating_sub(1);
            return *left > 0;
        }
        self.limit = self.limit.saturating_mul(2);
        warn!(
            "a long read of table {table} gave way to a session that waited for its lock. The next try gives way only \
             after {} s, so DDL and the inserts behind it can wait that long",
            self.limit.as_secs()
        );
        true
    }
}

/// Watches one transaction from a second connection.
pub(super) struct Watcher<'a> {
    pub info: &'a ConnInfo,
    pub pid: i32,
    /// The transaction's start, as the server prints it.
    pub began_at: String,
    pub patience: Duration,
}

pub(super) struct Watched<T> {
    pub result: T,
    /// The cancellation may have come too late to affect the result.
    pub was_cancelled: bool,
}

impl Watcher<'_> {
    pub async fn watch<T>(&self, read: impl Future<Output = T>) -> Watched<T> {
        let read_ended = CancellationToken::new();
        let mut was_cancelled = false;
        let look = async {
            if let Err(error) = Box::pin(self.look(&read_ended, &mut was_cancelled)).await {
                debug!("cannot look for sessions that wait for a read, so it goes on: {error:#}");
            }
        };
        let read = async {
            let result = read.await;
            read_ended.cancel();
            result
        };
        // The watcher is polled first, because a fast read uses up the task's budget.
        let ((), result) = join(look, read).await;
        Watched {
            result,
            was_cancelled,
        }
    }

    /// A statement in flight is awaited, so that its signal cannot reach the reader's next statement.
    async fn look(
        &self,
        read_ended: &CancellationToken,
        was_cancelled: &mut bool,
    ) -> anyhow::Result<()> {
        let connect = async {
            sleep(self.patience).await;
            sql::connect(self.info, "walpost:give-way").await
        };
        let Some(client) = read_ended.run_until_cancelled(connect).await.transpose()? else {
            return Ok(());
        };
        let values = [
            (&self.pid as _, Type::INT4),
            (&self.began_at as _, Type::TEXT),
        ];
        while !read_ended.is_cancelled() {
            let cancel = client.query_typed(sql_file!("outbox/cancel_if_blocking"), &values);
            let rows = timeout(LOOK_WITHIN, cancel).await?.map_err(explain)?;
            *was_cancelled |= !rows.is_empty();
            read_ended.run_until_cancelled(sleep(LOOK_EVERY)).await;
        }
        Ok(())
    }
}
