//! What there is to do in the table: letters that are due, and those that operators asked for. What a
//! poll reads does not grow with the table, but for figures, which are counted the less often the
//! longer that takes.

use std::time::{Duration, Instant};

use futures_util::future::{try_join3, try_join5};
use tokio_postgres::{Client, Error, Row, error::SqlState, types::Type};

use super::{AWAITS_RESEND, BY_POSITION, Commit, Refused, Values, begin, place, regroup::awaited};
use crate::{
    core::dead_letter::{
        messages::{DeadLetterCounts, Owner, Poll, Polled, Wanted},
        state::Change,
    },
    postgres::slot::letter_status::{
        CLOSED, HELD, IGNORED, OPEN, REPLAYING, allows, statement, target,
    },
};

/// Letters whose time has come that are sent at once, at most.
const DUE: i64 = 200;

/// Letters to be sent that one poll names, at most.
const NAMED: i64 = 1000;

/// Counting takes at most this part of the time.
const COUNTING: u32 = 20;

/// Closed letters: all that were ever published, until they are removed.
#[derive(Debug, Default)]
pub struct Closed {
    counts: DeadLetterCounts,
    /// When they were last counted, and how long that took.
    counted: Option<(Instant, Duration)>,
}

impl Closed {
    async fn count(&mut self, client: &Client, slot: &str) -> Result<(), Error> {
        let is_early = |(at, took): (Instant, Duration)| at.elapsed() < took * COUNTING;
        if self.counted.is_some_and(is_early) {
            return Ok(());
        }
        let began = Instant::now();
        let text = statement!(
            "SELECT status, pg_catalog.count(*) FROM walpost.dead_letter WHERE slot = $1 AND {CLOSED} GROUP BY status"
        );
        match client.query_typed(text, &[(&slot, Type::TEXT)]).await {
            Ok(rows) => self.counts = counts(&rows)?,
            // The last figures are better than no poll.
            Err(error) if error.code() == Some(&SqlState::QUERY_CANCELED) => {}
            Err(error) => return Err(error),
        }
        self.counted = Some((Instant::now(), began.elapsed()));
        Ok(())
    }
}

fn counts(rows: &[Row]) -> Result<DeadLetterCounts, Error> {
    let mut counts = DeadLetterCounts::default();
    for row in rows {
        counts = counts.plus(row.try_get(0)?, row.try_get::<_, i64>(1)?.cast_unsigned());
    }
    Ok(counts)
}

/// Letters whose time has come are `replaying` from now on; then what there is to do.
pub async fn poll(
    client: &mut Client,
    owner: &Owner,
    poll: &Poll,
    closed: &mut Closed,
) -> Result<Polled, Refused> {
    let next_due = make_due(client, owner).await?;
    let (client, slot) = (&*client, owner.slot.as_str());
    let text = statement!(
        "SELECT status, pg_catalog.count(*) FROM walpost.dead_letter WHERE slot = $1 AND {OPEN} GROUP BY status"
    );
    let values: Values = &[(&slot, Type::TEXT)];
    // The statements share a round trip.
    let (replaying, first, ignored, open, closed_topics) = try_join5(
        read_replaying(client, slot, poll),
        read_first_held(client, slot, poll),
        read_ignored(client, slot, poll),
        client.query_typed(text, values),
        count_setup(client, slot, poll),
    )
    .await?;
    closed.count(client, slot).await?;
    let is_full = replaying.len() as i64 == NAMED;
    Ok(Polled {
        blockers: read_blockers(client, slot, poll).await?,
        next: replaying.last().map(|last| last.id).filter(|_| is_full),
        replaying,
        first,
        ignored,
        counts: DeadLetterCounts {
            resolved: closed.counts.resolved,
            ignored: closed.counts.ignored,
            ..counts(&open)?
        },
        closed_topics,
        next_due,
    })
}

/// Returns the next page of replays.
async fn read_replaying(client: &Client, slot: &str, poll: &Poll) -> Result<Vec<Wanted>, Error> {
    let text = statement!(
        "SELECT id, outbox, topic, key, life, position_lsn::text, position_ordinal FROM walpost.dead_letter d
        WHERE slot = $1 AND {REPLAYING} AND id > $2 AND id <> ALL ($3) AND NOT {AWAITS_RESEND} ORDER BY id LIMIT $4"
    );
    let values: Values = &[
        (&slot, Type::TEXT),
        (&poll.after, Type::INT8),
        (&poll.except, Type::INT8_ARRAY),
        (&NAMED, Type::INT8),
    ];
    let rows = client.query_typed(text, values).await?;
    rows.iter().map(wanted).collect()
}

/// Returns the held rows that are the first of their keys. This looks at every key, so it is done once
/// for all pages of replays.
async fn read_first_held(client: &Client, slot: &str, poll: &Poll) -> Result<Vec<Wanted>, Error> {
    if poll.after > 0 {
        return Ok(Vec::new());
    }
    let text = statement!(
        "SELECT f.id, f.outbox, f.topic, f.key, f.life, f.position_lsn::text, f.position_ordinal
         FROM (SELECT DISTINCT topic, key, CASE WHEN outbox = ANY ($3) THEN outbox END AS alone FROM walpost.dead_letter
             WHERE slot = $1 AND {from} AND key IS NOT NULL AND position_lsn IS NOT NULL AND ($2::text IS NULL OR outbox = $2)) k,
           LATERAL (SELECT * FROM walpost.dead_letter d WHERE d.slot = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(k.key) AND d.key = k.key
             AND d.topic = k.topic AND ($2::text IS NULL OR d.outbox = $2) AND (d.outbox = k.alone OR k.alone IS NULL AND d.outbox <> ALL ($3)) AND {OPEN} AND d.position_lsn IS NOT NULL ORDER BY {BY_POSITION} LIMIT 1) f
         WHERE f.{from} AND {awaited} IS NULL",
        awaited = awaited("f"),
        from = allows(Change::Release)
    );
    let values: Values = &[
        (&slot, Type::TEXT),
        (&poll.tables.only, Type::TEXT),
        (&poll.tables.without, Type::TEXT_ARRAY),
    ];
    let rows = client.query_typed(text, values).await?;
    rows.iter().map(wanted).collect()
}

/// Returns the dead letters that operators have just ignored, or that resends have closed.
async fn read_ignored(client: &Client, slot: &str, poll: &Poll) -> Result<Vec<Wanted>, Error> {
    let text = statement!(
        "SELECT id, outbox, topic, key, life, position_lsn::text, position_ordinal FROM walpost.dead_letter
        WHERE slot = $1 AND id = ANY ($2 || ARRAY(SELECT o.id FROM walpost.dead_letter r, LATERAL (SELECT id FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o
            WHERE r.id = ANY ($2) AND r.position_lsn IS NULL AND r.status = 'resolved'))
          AND {IGNORED} AND key IS NOT NULL AND position_lsn IS NOT NULL"
    );
    let values: Values = &[(&slot, Type::TEXT), (&poll.acted_on, Type::INT8_ARRAY)];
    let rows = client.query_typed(text, values).await?;
    rows.iter().map(wanted).collect()
}

/// Counts the dead letters of each closed topic that has any.
async fn count_setup(
    client: &Client,
    slot: &str,
    poll: &Poll,
) -> Result<Vec<(String, u64)>, Error> {
    let text = statement!(
        "SELECT t, (SELECT pg_catalog.count(*) FROM (SELECT FROM walpost.dead_letter
             WHERE slot = $1 AND topic = t AND {IS_SETUP} AND {OPEN} LIMIT $3) l)
         FROM unnest($2::text[]) t"
    );
    let values: Values = &[
        (&slot, Type::TEXT),
        (&poll.topics, Type::TEXT_ARRAY),
        (&poll.most, Type::INT8),
    ];
    let rows = client.query_typed(text, values).await?;
    let counts = rows
        .iter()
        .map(|row| (row.get(0), row.get::<_, i64>(1).cast_unsigned()));
    Ok(counts.filter(|(_, letters)| *letters > 0).collect())
}

/// Returns the dead letters that the most rows wait behind.
async fn read_blockers(client: &Client, slot: &str, poll: &Poll) -> Result<Vec<(i64, i64)>, Error> {
    if poll.blockers == 0 {
        return Ok(Vec::new());
    }
    let text = statement!(
        "SELECT held_behind, pg_catalog.count(*) FROM walpost.dead_letter WHERE slot = $1 AND {HELD} AND held_behind IS NOT NULL
         GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $2"
    );
    let values: Values = &[(&slot, Type::TEXT), (&(poll.blockers as i64), Type::INT8)];
    let rows = client.query_typed(text, values).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// As the index has them: a name that Kafka takes is no longer.
const IS_SETUP: &str = "pg_catalog.length(topic) <= 249 AND error_class = 'setup'";

/// Until the next one is due.
async fn make_due(client: &mut Client, owner: &Owner) -> Result<Option<Duration>, Refused> {
    // One moment for both: what becomes due between them would be in neither.
    let transaction = begin(client, owner, Commit::Local).await?;
    let due = statement!(
        "UPDATE walpost.dead_letter SET status = {to}, next_retry_at = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
        WHERE id IN (SELECT id FROM walpost.dead_letter WHERE slot = $1 AND {from} AND next_retry_at <= pg_catalog.now()
          ORDER BY next_retry_at LIMIT $2 FOR UPDATE SKIP LOCKED)",
        to = target(Change::Due),
        from = allows(Change::Due)
    );
    let next = statement!(
        "SELECT extract(epoch FROM min(next_retry_at) - pg_catalog.now())::float8 FROM walpost.dead_letter
        WHERE slot = $1 AND {from} AND next_retry_at > pg_catalog.now()",
        from = allows(Change::Due)
    );
    let values: Values = &[(&owner.slot, Type::TEXT), (&DUE, Type::INT8)];
    let release = include_str!("../../../sql/queries/dead_letters/release_resends.sql");
    let (_, changed, row) = try_join3(
        transaction.execute_typed(release, &values[..1]),
        transaction.execute_typed(due, values),
        transaction.query_typed_one(next, &values[..1]),
    )
    .await?;
    transaction.commit().await?;
    if changed == DUE.cast_unsigned() {
        return Ok(Some(Duration::ZERO));
    }
    let seconds: Option<f64> = row.try_get(0)?;
    Ok(seconds.map(|s| Duration::try_from_secs_f64(s.max(0.0)).unwrap_or(Duration::MAX)))
}

fn wanted(row: &Row) -> Result<Wanted, Error> {
    Ok(Wanted {
        id: row.try_get(0)?,
        outbox: row.try_get(1)?,
        topic: row.try_get(2)?,
        key: row.try_get(3)?,
        place: place(row.try_get(4)?, row.try_get(5)?, row.try_get(6)?),
    })
}

/// Letters of a topic that takes records again which are made due at once.
const OPENED: i64 = 500;

/// The topic takes records again: its next letters of class `setup` are due within a minute. Returns
/// the last one while there may be more. Those that somebody has locked keep their time.
pub async fn opened(
    client: &mut Client,
    owner: &Owner,
    topic: &str,
    after: i64,
) -> Result<Option<i64>, Refused> {
    let transaction = begin(client, owner, Commit::Local).await?;
    let text = statement!(
        "SELECT id FROM walpost.dead_letter WHERE slot = $1 AND topic = $2 AND {IS_SETUP} AND {OPEN} AND id > $3 ORDER BY id LIMIT $4 FOR UPDATE SKIP LOCKED"
    );
    let values: &[&(dyn tokio_postgres::types::ToSql + Sync)] =
        &[&owner.slot, &topic, &after, &OPENED];
    let rows = transaction.query(text, values).await?;
    let ids: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
    let text = statement!(
        "UPDATE walpost.dead_letter SET status = {to}, next_retry_at = pg_catalog.clock_timestamp() + pg_catalog.random() * interval '60 seconds'
        WHERE id = ANY ($1) AND {from}",
        to = target(Change::TopicOpens),
        from = allows(Change::TopicOpens)
    );
    transaction.execute(text, &[&ids]).await?;
    transaction.commit().await?;
    let is_full = ids.len() as i64 == OPENED;
    Ok(ids.last().copied().filter(|_| is_full))
}

/// Letters and entries of the audit log that are looked through at once.
const RETIRED: i64 = 10_000;

/// Removes closed letters and entries of the audit log older than `keep`, of the next ones after this
/// id: how many, and where to go on. Ids are given in the order of time, so the first page whose last
/// letter is young is the last one.
pub async fn retire(
    client: &mut Client,
    owner: &Owner,
    keep: Duration,
    after: i64,
) -> Result<(u64, Option<i64>), Refused> {
    let transaction = begin(client, owner, Commit::Local).await?;
    let letters = statement!(
        "WITH page AS MATERIALIZED (SELECT id, greatest(acted_at, last_failed_at, committed_at) < pg_catalog.now() - $2::float8 * interval '1 second' AS is_old
          FROM walpost.dead_letter WHERE id > $3 ORDER BY id LIMIT $4),
        gone AS (DELETE FROM walpost.dead_letter d USING page p WHERE d.id = p.id AND p.is_old AND d.slot = $1 AND d.{CLOSED}
          -- A published resend shows that its ignored original was not given up.
          AND NOT (d.position_lsn IS NULL AND d.status = 'resolved' AND EXISTS (
            SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = d.event_id OFFSET 0) o WHERE o.id < d.id AND o.position_lsn IS NOT NULL AND o.{IGNORED}))
          -- Its event cannot come again: after a crash the slot may stand as far back as restart_lsn, what was read from
          -- a table comes from the slot once more, and should the slot be lost, rows come again from a mark on.
          AND (d.position_lsn IS NULL OR EXISTS (SELECT FROM pg_catalog.pg_replication_slots r JOIN walpost.slot s ON s.slot = r.slot_name
            WHERE r.slot_name = $1 AND (d.life <> s.life OR d.position_lsn < r.restart_lsn)
              AND d.committed_at < (SELECT m.at FROM walpost.mark m
                WHERE m.lsn <= least(coalesce(s.confirmed_lsn, s.consistent_point), r.restart_lsn) ORDER BY m.lsn DESC LIMIT 1)
              AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = $1 AND (b.read_to IS NULL OR b.read_to > r.restart_lsn))))
          RETURNING 1)
        SELECT (SELECT pg_catalog.count(*) FROM gone), (SELECT id FROM (SELECT id, is_old FROM page ORDER BY page.id OFFSET $4 - 1) last WHERE is_old)"
    );
    let log = "DELETE FROM walpost.audit_log WHERE id IN (SELECT id FROM (SELECT id, at FROM walpost.audit_log ORDER BY id LIMIT $2) oldest
        WHERE at < pg_catalog.now() - $1::float8 * interval '1 second')";
    let keep = keep.as_secs_f64();
    let values: &[&(dyn tokio_postgres::types::ToSql + Sync)] =
        &[&owner.slot, &keep, &after, &RETIRED];
    let row = transaction.query_one(letters, values).await?;
    let log = transaction.execute(log, &[&keep, &RETIRED]).await?;
    transaction.commit().await?;
    let gone = row.try_get::<_, i64>(0)?.cast_unsigned();
    Ok((gone + log, row.try_get(1)?))
}
