//! A pooled session in PostgreSQL, with its prepared statements. It keeps nothing of a topic, so all topics of a
//! `[[consumer]]` can use it in turn.

use std::{
    collections::HashMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::anyhow;
use futures_util::future::join;
use tokio::{task::AbortHandle, time::timeout};
use tokio_postgres::{Client, Error, Row, error::SqlState};

use super::{
    connect_with,
    statement::{Parameter, statement},
};
use crate::{
    base::error::Failure,
    consume::consumer::Consumer,
    postgres::client::{conninfo::ConnInfo, settings::WORKER_OPTIONS},
};

/// The best index changes as a table grows, but the server plans again only after an `ANALYZE`. So plans expire
/// after this time.
const KEEP_PLANS: Duration = Duration::from_secs(2);

/// Plans normally serve this many statements and events. Otherwise each event of a quiet topic would pay for new ones.
pub const LEAST_USES: usize = 100;

/// If no result has come this long after `statement_timeout`, the connection counts as lost.
pub const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);

pub struct PreparedSession {
    client: Client,
    /// Owns the socket. Aborting it makes the server end a statement whose caller is gone, and roll back.
    task: AbortHandle,
    /// The session must not be lent again.
    is_broken: AtomicBool,
    opened_at: Instant,
    plans: Mutex<Plans>,
}

struct Plans {
    by_text: HashMap<String, tokio_postgres::Statement>,
    made_at: Instant,
    uses: usize,
}

impl PreparedSession {
    pub async fn open(info: &ConnInfo, consumer: &Consumer) -> Result<Self, Failure> {
        // `statement_timeout` is at least 1 ms, because 0 would switch it off.
        let limit = consumer.timeout.as_millis().max(1);
        let settings = format!("{WORKER_OPTIONS} -c statement_timeout={limit}");
        let (client, task) = connect_with(info, consumer, &settings).await?;
        // This lets the server cancel a function whose client is gone. Some platforms refuse the setting,
        // so its error is ignored.
        let check = client.batch_execute("SET client_connection_check_interval = '5s'");
        let is_local = false;
        let planner = statement!("set_planner", is_local);
        let Ok((_, set)) = timeout(NETWORK_TIMEOUT, join(check, planner.execute(&client))).await
        else {
            task.abort();
            let error = anyhow!("PostgreSQL does not answer on a new connection");
            return Err(Failure::Transient(error));
        };
        set.map_err(Failure::Transient)?;
        Ok(PreparedSession {
            client,
            task,
            is_broken: AtomicBool::new(false),
            opened_at: Instant::now(),
            plans: Mutex::new(Plans {
                by_text: HashMap::new(),
                made_at: Instant::now(),
                uses: 0,
            }),
        })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn opened_at(&self) -> Instant {
        self.opened_at
    }

    pub fn is_alive(&self) -> bool {
        !self.client.is_closed() && !self.is_broken.load(Ordering::Relaxed)
    }

    pub fn mark_broken(&self) {
        self.is_broken.store(true, Ordering::Relaxed);
    }

    fn plans(&self) -> MutexGuard<'_, Plans> {
        self.plans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts each event as a use of the plans, because a few large batches can outgrow them.
    pub fn count_events(&self, events: usize) {
        self.plans().uses += events;
    }

    /// Returns whether the plans are old, in which case the caller must discard them.
    pub fn take_expiry(&self, least_uses: usize) -> bool {
        let mut plans = self.plans();
        let are_old = plans.uses >= least_uses && plans.made_at.elapsed() >= KEEP_PLANS;
        if are_old {
            plans.made_at = Instant::now();
            plans.uses = 0;
        }
        are_old
    }

    /// Sends a statement at the first poll, and returns its rows. One without parameters must be a command such as
    /// `BEGIN`, which has neither a plan nor rows.
    pub async fn send(&self, text: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        if parameters.is_empty() {
            return self.client.batch_execute(text).await.map(|()| Vec::new());
        }
        self.plans().uses += 1;
        let prepared = self.plans().by_text.get(text).cloned();
        let (values, types): (Vec<_>, Vec<_>) = parameters.iter().cloned().unzip();
        if let Some(prepared) = prepared {
            let rows = self.client.query(&prepared, &values).await;
            // After an ALTER TABLE, "cached plan must not change result type" would recur for ever.
            if rows.as_ref().err().and_then(Error::code) == Some(&SqlState::FEATURE_NOT_SUPPORTED) {
                self.mark_broken();
            }
            return rows;
        }
        // The first use runs unprepared. If it waited for the preparation, later statements would overtake it.
        let rows = self.client.query_typed(text, parameters);
        let (rows, prepared) = join(rows, self.client.prepare_typed(text, &types)).await;
        let rows = rows?;
        self.plans().by_text.insert(text.to_owned(), prepared?);
        Ok(rows)
    }
}

impl Drop for PreparedSession {
    fn drop(&mut self) {
        if !self.is_alive() {
            self.task.abort();
        }
    }
}
