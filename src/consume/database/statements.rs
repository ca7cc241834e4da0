//! The statements of a transaction. Names are qualified, because the role's `search_path` is left as it is for the
//! functions of handlers. Times are milliseconds since 1970.

use crate::{
    core::dead_letter::{rule::first_status, state::Change},
    postgres::letter_status::{OPEN, REPLAYING, SCHEDULED, allows, quoted, statement, target},
};

/// Partitions that were added to the topic later begin at their first record. There is no row if the consumer has no position at all.
pub const TAKE_OVER: &str = r#"INSERT INTO walpost.consumer_position AS p (consumer, partition, topic, next_offset, token, added_at)
    SELECT $1, $2, $3, 0, $4, pg_catalog.clock_timestamp()
    WHERE EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1)
    ON CONFLICT (consumer, partition) DO UPDATE SET token = excluded.token, updated_at = pg_catalog.clock_timestamp()
    RETURNING p.next_offset, p.has_gap, p.gaps_accepted"#;

/// A process that was paused may ask for an offset that the consumer has long passed, or report a gap that was accepted
/// since. The token is not the fence here: a refusal also counts after a rebalance, as it may be the only sign of a truncated log.
pub const REFUSED: &str = "UPDATE walpost.consumer_position SET has_gap = true
    WHERE consumer = $1 AND partition = $2 AND next_offset <= $3 AND gaps_accepted = $4";

pub const LOCK: &str = "SELECT FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND token = $3 FOR UPDATE";

/// One that has to wait for others of its key counts, too: [`letter`] leaves it.
pub fn rest() -> &'static str {
    statement!(
        "SELECT EXISTS (SELECT FROM walpost.consumer_dead_letter d WHERE d.consumer = $1 AND d.partition = $2
            AND d.{SCHEDULED} AND (d.{REPLAYING} OR d.next_retry_at <= pg_catalog.clock_timestamp()))
        FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND token = $3"
    )
}

/// In the same order everywhere: events without a key may be claimed in several partitions at once.
pub const CLAIM: &str = r#"INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at)
    SELECT $1, e.id, $2, e."offset", pg_catalog.to_timestamp(e.at / 1000.0)
    FROM ROWS FROM (pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5)) AS e (id, "offset", at)
    ORDER BY e.id, e."offset"
    ON CONFLICT DO NOTHING RETURNING "offset""#;

pub const UNCLAIM: &str = "DELETE FROM walpost.inbox WHERE consumer = $1 AND event_id = ANY ($2)";

/// Adding a partition also moves keys between the old ones: from then on an event may have been in any partition.
pub fn known() -> &'static str {
    statement!(
        "SELECT
        (SELECT (extract(epoch FROM pg_catalog.max(p.forgotten)) * 1000)::bigint FROM walpost.consumer_position p WHERE p.consumer = $1
          AND (p.partition = $2 OR EXISTS (SELECT FROM walpost.consumer_position o WHERE o.consumer = $1 AND o.added_at IS NOT NULL))),
        (SELECT (extract(epoch FROM pg_catalog.max(forgotten)) * 1000)::bigint FROM walpost.consumer_position WHERE consumer = $1),
        ARRAY(SELECT event_id FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = ANY ($3)),
        ARRAY(SELECT DISTINCT key FROM walpost.consumer_dead_letter
          WHERE consumer = $1 AND {OPEN} AND key = ANY ($4)
            AND pg_catalog.sha256(key) = ANY (ARRAY(SELECT pg_catalog.sha256(k) FROM pg_catalog.unnest($4) AS k)))"
    )
}

/// The same without a claim, and which events are in the inbox; nothing if the partition isn't as its owner left it.
pub fn look_up() -> &'static str {
    statement!(
        "{known}, ARRAY(SELECT event_id FROM walpost.inbox WHERE consumer = $1 AND event_id = ANY ($3))
    FROM walpost.consumer_position mine WHERE mine.consumer = $1 AND mine.partition = $2 AND mine.token = $5",
        known = known()
    )
}

/// What holds a key may have been closed since it was looked for. Its letter is locked: after partitions were added, another owner may
/// be about to close it, and would release none that it doesn't see.
pub fn insert_letter() -> &'static str {
    statement!(
        r#"INSERT INTO walpost.consumer_dead_letter
          (consumer, event_id, event_type, partition, "offset", key, headers, value, record_at, status, replaying_since, held_behind,
           error_class, error_code, error_text, first_failed_at, last_failed_at, next_retry_at)
        SELECT $1, $2, $3, $4, $5, $6, $7, $8, pg_catalog.to_timestamp($9 / 1000.0),
          CASE WHEN NOT $10 THEN {failed} WHEN first.id IS NULL THEN {released} ELSE {held} END, pg_catalog.clock_timestamp(),
          CASE WHEN $10 THEN first.id END,
          $11, $12, $13, CASE WHEN NOT $10 THEN pg_catalog.clock_timestamp() END, CASE WHEN NOT $10 THEN pg_catalog.clock_timestamp() END,
          pg_catalog.clock_timestamp() + $14 * interval '1 second'
        FROM (SELECT (SELECT id FROM walpost.consumer_dead_letter
          WHERE consumer = $1 AND pg_catalog.sha256(key) = pg_catalog.sha256($6) AND key = $6
            AND {OPEN} ORDER BY id LIMIT 1 FOR SHARE) AS id) AS first
        ON CONFLICT (consumer, event_id) DO NOTHING"#,
        failed = quoted(first_status(false)),
        released = target(Change::Release),
        held = quoted(first_status(true))
    )
}

/// A held one becomes `replaying` when the one before it is closed.
pub fn letter() -> &'static str {
    statement!(
        r#"UPDATE walpost.consumer_dead_letter SET status = {to},
          replaying_since = CASE WHEN {REPLAYING} THEN replaying_since ELSE pg_catalog.clock_timestamp() END
        WHERE id = (
          SELECT d.id FROM walpost.consumer_dead_letter d
          WHERE d.consumer = $1 AND d.partition = $2 AND d.id <> ALL ($3) AND d.{SCHEDULED}
            AND (d.{REPLAYING} OR d.next_retry_at <= pg_catalog.clock_timestamp())
            AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o
              WHERE o.consumer = d.consumer AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
                AND o.{OPEN} AND o.id < d.id)
          ORDER BY d.id LIMIT 1 FOR UPDATE SKIP LOCKED)
        RETURNING id, attempts, event_id, event_type, "offset", key, headers, value, (extract(epoch FROM record_at) * 1000)::bigint AS at"#,
        to = target(Change::Due)
    )
}

pub fn resolve() -> &'static str {
    statement!(
        "UPDATE walpost.consumer_dead_letter SET status = {to}, next_retry_at = NULL
        WHERE id = $1 AND {from}",
        to = target(Change::Resolve),
        from = allows(Change::Resolve)
    )
}

pub const RELEASE: &str = "SELECT walpost.consumer_release($1)";

pub fn fail() -> &'static str {
    statement!(
        "UPDATE walpost.consumer_dead_letter
        SET status = $6, attempts = attempts + 1,
          error_class = $2, error_code = $3, error_text = $4, last_failed_at = pg_catalog.clock_timestamp(),
          first_failed_at = coalesce(first_failed_at, pg_catalog.clock_timestamp()), held_behind = NULL,
          next_retry_at = pg_catalog.clock_timestamp() + $5 * interval '1 second'
        WHERE id = $1 AND {from}",
        from = allows(Change::Fail)
    )
}

pub const MOVE: &str = "UPDATE walpost.consumer_position SET next_offset = $3, token = $4, updated_at = pg_catalog.clock_timestamp()
    WHERE consumer = $1 AND partition = $2";

/// Calls `function` for each record, in order.
pub fn call(function: &str) -> String {
    format!(
        r#"SELECT {function}(ROW(e.id, e.type, pg_catalog.convert_from(e.key, 'UTF8'), pg_catalog.to_timestamp(e.at / 1000.0), e.headers,
      pg_catalog.convert_from(e.value, 'UTF8')::pg_catalog.jsonb, e.partition, e."offset")::walpost.event)
    FROM ROWS FROM (pg_catalog.unnest($1), pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5),
      pg_catalog.unnest($6), pg_catalog.unnest($7), pg_catalog.unnest($8)) AS e (id, type, key, at, headers, value, partition, "offset")"#
    )
}
