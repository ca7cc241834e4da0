//! One periodic statement for all partitions of a `[[consumer]]`, so that idle workers need none.
//!
//! The poll only wakes workers: those with a dead letter whose time has come, with another fencing token, or without
//! a row. If it fails, it wakes all. It cannot decide that a worker is fenced, because each commit changes the token.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::watch, time::sleep};
use tracing::warn;

use super::{
    pool::ConnectionPool, session::LEAST_USES, statement::statement, topic_cache::TopicCache,
    within,
};
use crate::consume::core::{FencingToken, Ownership};

const POLL_EVERY: Duration = Duration::from_secs(2);

/// After this time without a result the workers ask for themselves, however long `consumer.timeout` is.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The fencing token of each partition that has no due dead letter.
type QuietPartitions = BTreeMap<i32, FencingToken>;

pub struct IdlePoll {
    /// The poll counts as a topic of its own, so it can use the pool's reserve.
    pool: ConnectionPool,
    topics: Mutex<Vec<PolledTopic>>,
}

#[derive(Clone)]
pub struct PolledTopic {
    cache: Arc<TopicCache>,
    results: watch::Sender<QuietPartitions>,
}

/// A worker's subscription. A topic is polled only while it has one.
pub struct PollResults(watch::Receiver<QuietPartitions>);

impl IdlePoll {
    pub fn new(pool: ConnectionPool) -> Self {
        let topics = Mutex::default();
        IdlePoll { pool, topics }
    }

    fn topics(&self) -> MutexGuard<'_, Vec<PolledTopic>> {
        self.topics.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add_topic(&self, pool: &ConnectionPool) -> PolledTopic {
        let topic = PolledTopic {
            cache: pool.topic().clone(),
            results: watch::Sender::default(),
        };
        self.topics().push(topic.clone());
        topic
    }

    /// Polls for ever.
    pub async fn run(&self) {
        let mut has_failed = false;
        loop {
            sleep(POLL_EVERY).await;
            let mut topics = self.topics().clone();
            topics.retain(|topic| !topic.results.is_closed());
            if topics.is_empty() {
                continue;
            }
            let polled = self.poll(&topics).await;
            if !has_failed && let Err(error) = &polled {
                warn!("cannot poll for due dead letters: {error:#}; trying again");
            }
            has_failed = polled.is_err();
            let mut quiet = polled.unwrap_or_default().into_iter();
            for topic in topics {
                topic.results.send_replace(quiet.next().unwrap_or_default());
            }
        }
    }

    async fn poll(&self, topics: &[PolledTopic]) -> anyhow::Result<Vec<QuietPartitions>> {
        let names = Vec::from_iter(topics.iter().map(|it| &it.cache.consumer().name));
        let connection = self.pool.borrow_to_read().await?;
        let client = connection.client();
        let read = async {
            client.expire_plans(LEAST_USES).map_err(|error| error.0)?;
            let rows = client.query(statement!("positions/poll", names)).await;
            rows.map_err(|error| error.0)
        };
        let rows = within(TIMEOUT, read).await;
        let mut quiet = vec![QuietPartitions::new(); topics.len()];
        for row in rows.inspect_err(|_| client.mark_broken())? {
            let at = row.try_get::<_, i64>("number")? as usize - 1;
            topics[at].cache.raise_forgotten(row.try_get("forgotten")?);
            if !row.try_get::<_, bool>("may_have_due")? {
                let token = FencingToken(row.try_get("token")?);
                quiet[at].insert(row.try_get("partition")?, token);
            }
        }
        Ok(quiet)
    }
}

impl PolledTopic {
    pub fn subscribe(&self) -> PollResults {
        PollResults(self.results.subscribe())
    }
}

impl PollResults {
    /// Waits until a poll gives this owner a reason to ask the database. Cancel-safe.
    pub async fn wait_for_wake(&mut self, owner: Ownership) {
        while self.0.changed().await.is_ok() {
            if self.0.borrow().get(&owner.partition) != Some(&owner.token) {
                return;
            }
        }
    }
}
