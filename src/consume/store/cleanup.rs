//! What is done beside the events. Dead letters are counted. The inbox forgets events after `keep`, and says up to when it has forgotten: an older one that comes later isn't applied.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tokio::time::{sleep, timeout};
use tokio_postgres::{
    Client, Row,
    types::{ToSql, Type},
};
use tracing::{info, warn};

use super::statements::GAP;
use crate::{
    consume::{
        consumer::Consumer, core::identity::scope_headers, source::kafka::topics::connect,
        status::ConsumerStatus,
    },
    core::dead_letter::{messages::DeadLetterCounts, state::Status},
    postgres::{
        client::{conninfo::ConnInfo, error::explain},
        slot::letter_status::{CLOSED, HELD, MAY_RUN, OPEN, PENDING, quoted, statement},
    },
};

/// Between two passes, and sooner where the inbox forgets sooner.
const EVERY: Duration = Duration::from_secs(600);

/// Dead letters are counted this often.
const COUNT_EVERY: Duration = Duration::from_secs(10);

/// A gap letter that is not due counts as held: no retry ends its wait, so an alert must find it.
fn count_open() -> &'static str {
    statement!(
        "SELECT CASE WHEN {PENDING} AND {GAP} AND next_retry_at IS NULL THEN {held} ELSE status END, pg_catalog.count(*),
          pg_catalog.date_part('epoch', pg_catalog.clock_timestamp() - pg_catalog.min(coalesce(first_failed_at, replaying_since))) AS seconds
        FROM walpost.consumer_dead_letter WHERE consumer = $1 AND {OPEN} GROUP BY 1",
        held = quoted(Status::Held)
    )
}

/// Counts held letters, and with `$2` gap letters. A key that is being replayed is left out: `max_held_rows` must not end the process that works it off.
fn count_stuck() -> &'static str {
    statement!(
        "SELECT coalesce(pg_catalog.sum(held), 0)::bigint FROM (
          SELECT pg_catalog.count(*) AS held FROM walpost.consumer_dead_letter WHERE consumer = $1 AND ({MAY_RUN} OR $2 AND {PENDING} AND {GAP})
          GROUP BY key HAVING pg_catalog.bool_and({HELD} OR {PENDING} AND next_retry_at IS NULL)) AS keys"
    )
}

/// Rows that one transaction removes: the partition stands still meanwhile.
const BATCH: i64 = 5000;

/// Rows at the position or above it are what is settled out of order. An event that claims to occur in the future stays until then:
/// nothing else would tell its repetition, or all others would look old.
const FORGET: &str = r#"WITH mine AS MATERIALIZED (
      SELECT next_offset FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 FOR UPDATE
    ), old AS (
      DELETE FROM walpost.inbox i WHERE i.consumer = $1 AND i.event_id = ANY (ARRAY(
        SELECT o.event_id FROM walpost.inbox o, mine
        WHERE o.consumer = $1 AND o.partition = $2 AND o."offset" < mine.next_offset
          AND o.processed_at < pg_catalog.now() - $3 * interval '1 second' AND o.record_at < pg_catalog.now() - $3 * interval '1 second'
        ORDER BY o.processed_at LIMIT $4))
      RETURNING i.record_at
    ), newest AS (SELECT pg_catalog.max(record_at) AS at, pg_catalog.count(*) AS rows FROM old)
    UPDATE walpost.consumer_position p SET forgotten = greatest(p.forgotten, newest.at) FROM newest
    WHERE p.consumer = $1 AND p.partition = $2 AND newest.rows > 0 RETURNING newest.rows"#;

/// The version of a key with an open letter stays, because a replay is compared with it.
/// `$4`: the headers that can be the scope of a key.
fn forget_versions() -> &'static str {
    statement!(
        "WITH old AS (
          DELETE FROM walpost.consumer_version WHERE consumer = $1 AND key_sha256 = ANY (ARRAY(
            SELECT v.key_sha256 FROM walpost.consumer_version v
            WHERE v.consumer = $1 AND v.applied_at < pg_catalog.now() - $2 * interval '1 second'
              AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter d
                WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = v.key_sha256 AND d.{OPEN})
              AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter d, pg_catalog.jsonb_array_elements(d.headers) AS h (pair)
                WHERE d.consumer = $1 AND d.{OPEN} AND pair ->> 0 = ANY ($4)
                  AND pg_catalog.sha256(pg_catalog.convert_to(pair ->> 1, 'UTF8') || pg_catalog.decode('00', 'hex') || d.key) = v.key_sha256)
            ORDER BY v.applied_at LIMIT $3 FOR UPDATE SKIP LOCKED))
          RETURNING 1)
        SELECT pg_catalog.count(*) FROM old"
    )
}

/// Letters that are closed for so long.
fn retire() -> &'static str {
    statement!(
        "DELETE FROM walpost.consumer_dead_letter WHERE consumer = $1 AND {CLOSED}
        AND greatest(acted_at, last_failed_at, record_at) < pg_catalog.now() - $2 * interval '1 second'"
    )
}

/// A server that says nothing for longer is not there any more.
const SILENCE: Duration = Duration::from_secs(120);

async fn ask(
    client: &Client,
    text: &str,
    values: &[(&(dyn ToSql + Sync), Type)],
) -> anyhow::Result<Vec<Row>> {
    let asked = timeout(SILENCE, client.query_typed(text, values)).await;
    asked
        .context("PostgreSQL does not answer")?
        .map_err(explain)
}

/// Counts the events that `max_held_rows` limits at a start.
pub async fn count_held(client: &Client, consumer: &Consumer) -> anyhow::Result<u64> {
    count_limited(client, consumer, false).await
}

/// Only reading on can close a gap. So gap letters count only once this process has made another event wait.
async fn count_limited(
    client: &Client,
    consumer: &Consumer,
    has_held: bool,
) -> anyhow::Result<u64> {
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&has_held as _, Type::BOOL),
    ];
    let rows = ask(client, count_stuck(), &values).await?;
    let held: i64 = rows.first().context("no answer")?.try_get(0)?;
    Ok(held.unsigned_abs())
}

/// An error that lasts is logged once.
#[derive(Default)]
struct LastError(String);

impl LastError {
    fn warn(&mut self, what: &str, error: &anyhow::Error) {
        let text = format!("{what}: {error:#}");
        if text != self.0 {
            warn!("{text}; trying again");
            self.0 = text;
        }
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

pub struct Cleanup {
    pub info: ConnInfo,
    pub consumer: Arc<Consumer>,
    pub status: Arc<ConsumerStatus>,
    /// How long resolved and ignored letters stay.
    pub keep_letters: Duration,
}

impl Cleanup {
    /// For as long as the process runs, for the partitions that it has.
    pub async fn work(self) {
        let every = EVERY.min(self.consumer.keep.min(self.consumer.keep_versions) / 4);
        let mut passed = Instant::now();
        let (mut counting, mut cleaning) = (LastError::default(), LastError::default());
        loop {
            let error = match connect(&self.info, &self.consumer).await {
                Err(failure) => failure.into(),
                Ok(client) => loop {
                    if let Err(error) = self.count(&client).await {
                        break error;
                    }
                    counting.clear();
                    if passed.elapsed() >= every {
                        passed = Instant::now();
                        match self.pass(&client).await {
                            Ok(rows) => {
                                cleaning.clear();
                                if rows > 0 {
                                    info!(rows, "the inbox has forgotten old events");
                                }
                            }
                            Err(error) => cleaning.warn("cannot clean up the inbox", &error),
                        }
                    }
                    sleep(COUNT_EVERY.min(every)).await;
                },
            };
            counting.warn("cannot count dead letters or clean up the inbox", &error);
            sleep(COUNT_EVERY).await;
        }
    }

    async fn count(&self, client: &Client) -> anyhow::Result<()> {
        let values = [(&self.consumer.name as _, Type::TEXT)];
        let rows = ask(client, count_open(), &values).await?;
        let mut letters = DeadLetterCounts::default();
        let mut oldest = 0;
        for row in rows {
            let count: i64 = row.try_get(1)?;
            letters = letters.plus(row.try_get(0)?, count.unsigned_abs());
            let seconds: Option<f64> = row.try_get("seconds")?;
            oldest = oldest.max(seconds.unwrap_or(0.0) as u64);
        }
        letters.oldest_open_seconds = Some(oldest);
        let has_held = self.status.lock().held > 0;
        let stuck = count_limited(client, &self.consumer, has_held).await?;
        let mut seen = self.status.lock();
        (seen.letters, seen.stuck) = (Some(letters), stuck);
        Ok(())
    }

    async fn pass(&self, client: &Client) -> anyhow::Result<i64> {
        let partitions: Vec<_> = self.status.lock().partitions.keys().copied().collect();
        let mut rows = 0;
        for partition in partitions {
            loop {
                let removed = self.forget(client, partition).await?;
                rows += removed;
                if removed < BATCH {
                    break;
                }
            }
        }
        let keep = self.keep_letters.as_secs_f64();
        let values = [
            (&self.consumer.name as _, Type::TEXT),
            (&keep as _, Type::FLOAT8),
        ];
        ask(client, retire(), &values).await?;
        if self.consumer.parser.version.is_some() {
            while self.forget_versions(client).await? == BATCH {}
        }
        Ok(rows)
    }

    async fn forget_versions(&self, client: &Client) -> anyhow::Result<i64> {
        let keep = self.consumer.keep_versions.as_secs_f64();
        let scopes = scope_headers(self.consumer.queue.is_some());
        let values = [
            (&self.consumer.name as _, Type::TEXT),
            (&keep as _, Type::FLOAT8),
            (&BATCH as _, Type::INT8),
            (&scopes as _, Type::TEXT_ARRAY),
        ];
        let rows = ask(client, forget_versions(), &values).await?;
        Ok(rows.first().context("no answer")?.try_get(0)?)
    }

    async fn forget(&self, client: &Client, partition: i32) -> anyhow::Result<i64> {
        let keep = self.consumer.keep.as_secs_f64();
        let values = [
            (&self.consumer.name as _, Type::TEXT),
            (&partition as _, Type::INT4),
            (&keep as _, Type::FLOAT8),
            (&BATCH as _, Type::INT8),
        ];
        let rows = ask(client, FORGET, &values).await?;
        Ok(rows
            .first()
            .map(|row| row.try_get(0))
            .transpose()?
            .unwrap_or(0))
    }
}
