//! Whether a consumer may subscribe to its queue, and how.
//!
//! A subscription that ends returns its unacknowledged messages. A quorum queue drops them after a
//! number of returns, and puts them behind those that were returned earlier. So the last
//! subscription is stored, and two rules hold over any number of restarts:
//!
//! - While the position stands still, only [`MOST_ATTEMPTS`] subscriptions get messages.
//! - A subscription takes all returned messages at once: `prefetch` goes down only when none is left.

use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::time::timeout;
use tokio_postgres::Client;
use tracing::warn;

use super::{QueueDepth, STORE_AFTER_RETURNS};
use crate::{
    consume::{consumer::Consumer, store::statement::statement, worker::runtime::ConsumerRuntime},
    postgres::client::{error::explain, quote::literal, script::sql_file},
};

/// Attempts after which the next needs proof that the database takes events. That way a full disk
/// leaves attempts for the time after its repair.
const PROBE_AFTER: i32 = 3;

/// More than [`STORE_AFTER_RETURNS`], so that the last attempts can save the messages as dead letters, and
/// less than the lowest delivery limit that the manual allows.
const MOST_ATTEMPTS: i32 = 8;

const DATABASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bounds the subscriber's wait for the database.
pub async fn in_time<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let result = timeout(DATABASE_TIMEOUT, work).await;
    result.ok().context("PostgreSQL does not answer")?
}

/// The terms of one subscription.
#[derive(Clone, Copy, Debug)]
pub struct SubscriptionTerms {
    /// Above the configured one while messages of a larger subscription may be in the queue.
    pub prefetch: u16,
    /// The earlier subscriptions that got messages at `position`.
    attempts: i32,
    /// The stored position when these terms were read.
    position: i64,
}

impl SubscriptionTerms {
    /// Returns the terms of the next subscription. Fails if it would only bring the messages closer to
    /// their delivery limit. `depth` is `None` if the login may not count the queue's messages.
    pub async fn request(
        client: &Client,
        consumer: &Consumer,
        prefetch: u16,
        depth: Option<QueueDepth>,
    ) -> anyhow::Result<SubscriptionTerms> {
        // The row has 0 `attempts` if the position has moved since they were stored, and a `prefetch` of 0 if there
        // was no subscription yet.
        let read = statement!("queue/last_subscription", consumer.name);
        let row = read.query_one(client).await?;
        let mut terms = SubscriptionTerms {
            prefetch,
            attempts: 0,
            position: row.try_get("next_offset")?,
        };
        // An empty queue without consumers has no returned message, so earlier subscriptions do not matter.
        if depth.is_some_and(|depth| depth.ready == 0 && depth.consumers == 0) {
            return Ok(terms);
        }
        let last: i32 = row.try_get("prefetch")?;
        terms.prefetch = prefetch.max(last.try_into()?);
        terms.attempts = row.try_get("attempts")?;
        let (queue, name) = (&consumer.topic, literal(&consumer.name));
        if terms.attempts >= MOST_ATTEMPTS {
            bail!(
                "queue {queue} is not read: {MOST_ATTEMPTS} subscriptions in a row settled no message, and more could use up its delivery limit. \
                 Repair what ended them, then run `UPDATE walpost.consumer_subscription SET attempts = 0 WHERE consumer = {name}`"
            );
        }
        if terms.attempts >= PROBE_AFTER {
            let why = || format!("queue {queue} is not read until the database can store events");
            // The script inserts an inbox row and a dead letter, and rolls back.
            let probe = format!(sql_file!("consumer/queue/probe_storage"), consumer = name);
            let probed = client.batch_execute(&probe).await;
            probed.map_err(explain).with_context(why)?;
        }
        Ok(terms)
    }

    /// Whether returned messages become dead letters without a call of the handler, before the queue drops
    /// them. This also covers a queue that does not count their returns.
    pub fn stores_returned(&self) -> bool {
        i64::from(self.attempts) >= STORE_AFTER_RETURNS
    }

    /// Stores the subscription. `has_messages`: it counts as an attempt.
    pub async fn store(
        &self,
        client: &Client,
        consumer: &Consumer,
        has_messages: bool,
    ) -> anyhow::Result<()> {
        let prefetch = i32::from(self.prefetch);
        let attempts = self.attempts + i32::from(has_messages);
        let store = statement!(
            "queue/store_subscription",
            consumer.name,
            prefetch,
            attempts,
            self.position
        );
        store.execute(client).await
    }

    /// Does the same on a new connection. A failure is only logged, because ending the subscription
    /// would return its messages.
    pub async fn store_or_warn(&self, runtime: &ConsumerRuntime, has_messages: bool) {
        let store = async {
            let client = runtime.connect().await?;
            self.store(&client, &runtime.consumer, has_messages).await
        };
        if let Err(error) = in_time(store).await {
            warn!("cannot store the subscription: {error:#}");
        }
    }

    /// Returns these terms with a lower `prefetch`. Call it only once all returned messages are settled.
    pub fn lowered_to(self, prefetch: u16) -> SubscriptionTerms {
        SubscriptionTerms { prefetch, ..self }
    }
}
