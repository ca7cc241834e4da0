//! Whether a consumer may subscribe to its queue, and how.
//!
//! A subscription that ends returns its unacknowledged messages. A quorum queue drops them after a
//! number of returns, and puts them behind those that were returned earlier. So the last
//! subscription is stored, and two rules hold over any number of restarts:
//!
//! - While the position stands still, only [`MOST_ATTEMPTS`] subscriptions get messages.
//! - A subscription takes all returned messages at once: `prefetch` goes down only when none is left.

use anyhow::{Context as _, bail};
use tokio_postgres::{Client, types::Type};

use super::{QueueDepth, STORE_AFTER_RETURNS};
use crate::{
    consume::consumer::Consumer,
    postgres::client::{error::explain, quote::literal},
};

/// Attempts after which the next needs proof that the database takes events. That way a full disk
/// leaves attempts for the time after its repair.
const PROBE_AFTER: i32 = 3;

/// Enough to store messages without a call, and below the lowest limit that the manual allows.
const MOST_ATTEMPTS: i32 = 8;

const LAST: &str = "SELECT p.next_offset, coalesce(s.prefetch, 0) AS prefetch, CASE WHEN s.next_offset = p.next_offset THEN s.attempts ELSE 0 END AS attempts
    FROM walpost.consumer_position p LEFT JOIN walpost.consumer_subscription s USING (consumer) WHERE consumer = $1";

const STORE: &str = "INSERT INTO walpost.consumer_subscription (consumer, prefetch, attempts, next_offset) VALUES ($1, $2, $3, $4)
    ON CONFLICT (consumer) DO UPDATE SET (prefetch, attempts, next_offset) = (excluded.prefetch, excluded.attempts, excluded.next_offset)";

/// The terms of one subscription.
#[derive(Clone, Copy, Debug)]
pub struct Admission {
    /// Above the configured one while messages of a larger subscription may be in the queue.
    pub prefetch: u16,
    /// Subscriptions that got messages at this position.
    attempts: i32,
    position: i64,
}

impl Admission {
    /// Fails if a subscription now would only bring the messages closer to their delivery limit.
    pub async fn ask(
        client: &Client,
        consumer: &Consumer,
        prefetch: u16,
        depth: Option<QueueDepth>,
    ) -> anyhow::Result<Admission> {
        let values = [(&consumer.name as _, Type::TEXT)];
        let row = client.query_typed_one(LAST, &values).await;
        let row = row.map_err(explain)?;
        let mut admission = Admission {
            prefetch,
            attempts: 0,
            position: row.try_get("next_offset")?,
        };
        if depth.is_some_and(|depth| depth.ready == 0 && depth.consumers == 0) {
            return Ok(admission);
        }
        let last: i32 = row.try_get("prefetch")?;
        admission.prefetch = prefetch.max(last.try_into()?);
        admission.attempts = row.try_get("attempts")?;
        let (queue, name) = (&consumer.topic, literal(&consumer.name));
        if admission.attempts >= MOST_ATTEMPTS {
            bail!(
                "queue {queue} is not read: {MOST_ATTEMPTS} subscriptions in a row settled no message, and more could use up its delivery limit. \
                 Repair what ended them, then run `UPDATE walpost.consumer_subscription SET attempts = 0 WHERE consumer = {name}`"
            );
        }
        if admission.attempts >= PROBE_AFTER {
            let why = || format!("queue {queue} is not read until the database can store events");
            probe(client, &name).await.with_context(why)?;
        }
        Ok(admission)
    }

    /// Whether returned messages are stored without a call, also if the queue does not count their returns.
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
        let values = [
            (&consumer.name as _, Type::TEXT),
            (&prefetch as _, Type::INT4),
            (&attempts as _, Type::INT4),
            (&self.position as _, Type::INT8),
        ];
        client.query_typed(STORE, &values).await.map_err(explain)?;
        Ok(())
    }

    /// Returns the terms once all returned messages are settled.
    pub fn lowered_to(self, prefetch: u16) -> Admission {
        Admission { prefetch, ..self }
    }
}

/// Writes what a stored message needs, and rolls it back. `name`: of the consumer, as a literal.
async fn probe(client: &Client, name: &str) -> anyhow::Result<()> {
    let text = format!(
        r#"BEGIN;
        INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at)
        VALUES ({name}, pg_catalog.gen_random_uuid(), 0, 0, pg_catalog.now());
        INSERT INTO walpost.consumer_dead_letter (id, consumer, event_id, partition, "offset", headers, record_at, status)
        OVERRIDING SYSTEM VALUE VALUES (-pg_catalog.pg_backend_pid(), {name}, pg_catalog.gen_random_uuid(), 0, 0, '[]', pg_catalog.now(), 'resolved');
        ROLLBACK"#
    );
    client.batch_execute(&text).await.map_err(explain)
}
