//! The statements of a transaction. Names are qualified, because the role's `search_path` is left as it is for the
//! functions of handlers. Times are milliseconds since 1970.

use crate::{
    consume::core::IdOrder,
    core::dead_letter::{rule::first_status, state::Change},
    postgres::slot::letter_status::{
        CLOSED, MAY_RUN, OPEN, REPLAYING, SCHEDULED, quoted, statement, target,
    },
};

/// Whether a dead letter waits for a version. The indexes of `sql/migrations/5c-consumer.sql` have the same conditions.
pub const GAP: &str = "error_code = 'version_gap'";
pub const NO_GAP: &str = "error_code IS DISTINCT FROM 'version_gap'";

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

pub const POSITIONS: &str =
    "SELECT partition, next_offset FROM walpost.consumer_position WHERE consumer = $1";

pub const WAS_ADDED: &str = "SELECT FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND added_at IS NOT NULL";

pub const LOCK: &str = "SELECT FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND token = $3 FOR UPDATE";

/// Waits for the transactions of the consumer's other processes that take turns, too.
pub const TAKE_TURN: &str = "SELECT pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('walpost.consume'), pg_catalog.hashtext($1))";

/// Selects the letters `d` of a partition that can be run, except `$3`. A held one becomes `replaying`
/// when the one before it is closed. `OFFSET 0` rules out a join, which would read all open letters.
/// `$3` can have thousands of ids. The planner hashes them if a subquery hides their number.
fn runnable() -> &'static str {
    statement!(
        "FROM walpost.consumer_dead_letter d
        WHERE d.consumer = $1 AND d.partition = $2 AND d.id NOT IN (SELECT pg_catalog.unnest((SELECT $3))) AND d.{SCHEDULED}
          AND (d.{REPLAYING} OR d.next_retry_at <= pg_catalog.clock_timestamp())
          AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o
            WHERE o.consumer = d.consumer AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
              AND o.{OPEN} AND o.{NO_GAP} AND o.id < CASE WHEN d.{GAP} THEN {last} ELSE d.id END AND coalesce(o.scope = d.scope, true) OFFSET 0)
          AND (d.{NO_GAP} OR NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o
            WHERE o.consumer = d.consumer AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
              AND o.{OPEN} AND o.{GAP} AND (o.version, o.id) < (d.version, d.id) AND coalesce(o.scope = d.scope, true) OFFSET 0))",
        last = i64::MAX
    )
}

pub fn has_due_letter() -> &'static str {
    statement!(
        "SELECT EXISTS (SELECT {runnable}) FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND token = $4",
        runnable = runnable()
    )
}

/// In the same order everywhere: events without a key may be claimed in several partitions at once.
pub const CLAIM: &str = r#"INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at, key_hash, scope)
    SELECT $1, e.id, $2, e."offset", pg_catalog.to_timestamp(e.at / 1000.0), e.key_hash, e.scope
    FROM ROWS FROM (pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5), pg_catalog.unnest($6), pg_catalog.unnest($7))
      AS e (id, "offset", at, key_hash, scope)
    ORDER BY e.id, e."offset"
    ON CONFLICT DO NOTHING RETURNING "offset""#;

/// The inbox's `key_hash` of a dead letter.
pub const KEY_HASH: &str = "('x' || pg_catalog.encode(pg_catalog.substr(pg_catalog.sha256(key), 1, 4), 'hex'))::bit(32)::integer";

/// What the inbox and the dead letters have under names `$2`.
///
/// With `= ANY` the planner often reads all rows of the consumer: if they are only tens of thousands, or its statistics
/// lack them. So each name is one probe in the order of the primary key, and a subquery hides the consumer's name.
/// With `=` instead of `BETWEEN` it would drop that order, and might take the other index.
pub fn stored() -> &'static str {
    statement!(
        r#"SELECT event_id, coalesce(d.scope, i.scope) AS scope, coalesce(d.key_hash, i.key_hash) AS key_hash,
          coalesce(d.partition, i.partition) AS partition, coalesce(d."offset", i."offset") AS "offset",
          i.partition IS NOT NULL AS is_in_inbox, d.partition IS NOT NULL AS has_letter
        FROM (SELECT found.* FROM pg_catalog.unnest($2) AS wanted,
            LATERAL (SELECT * FROM walpost.inbox WHERE consumer = (SELECT $1) AND event_id BETWEEN wanted AND wanted
              ORDER BY event_id LIMIT 1) AS found) AS i
          FULL JOIN (SELECT event_id, scope, {KEY_HASH} AS key_hash, partition, "offset"
            FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = ANY ($2)) AS d USING (event_id)"#
    )
}

pub const PLAIN_SCOPE: &str = "SELECT plain_scope FROM walpost.consumer_scope WHERE consumer = $1";

/// Records `$2` as the scope with plain ids, unless the latest events show that another one has used
/// them. If several have, the service may have seen any plain id, so no scope gets them.
pub const RECORD_PLAIN_SCOPE: &str = r#"INSERT INTO walpost.consumer_scope AS s (consumer, plain_scope)
    SELECT $1, CASE pg_catalog.count(DISTINCT i.scope) WHEN 0 THEN $2 WHEN 1 THEN pg_catalog.min(i.scope) END
    FROM walpost.consumer_position p, LATERAL (SELECT event_id, scope FROM walpost.inbox
      WHERE consumer = $1 AND partition = p.partition ORDER BY processed_at DESC LIMIT 1000) AS i
    WHERE p.consumer = $1 AND pg_catalog.strpos(i.event_id, '@@') = 0
      AND pg_catalog.translate(i.event_id, '-{}"', '') !~ '^(urn:uuid:)?[0-9a-fA-F]{32}$'
    ON CONFLICT (consumer) DO UPDATE SET plain_scope = s.plain_scope RETURNING plain_scope"#;

pub const UNCLAIM: &str = "DELETE FROM walpost.inbox WHERE consumer = $1 AND event_id = ANY ($2)";

/// Adding a partition also moves keys between the old ones: from then on an event may have been in any partition.
pub fn known() -> &'static str {
    statement!(
        "SELECT
        (SELECT (extract(epoch FROM pg_catalog.max(p.forgotten)) * 1000)::bigint FROM walpost.consumer_position p WHERE p.consumer = $1
          AND (p.partition = $2 OR EXISTS (SELECT FROM walpost.consumer_position o WHERE o.consumer = $1 AND o.added_at IS NOT NULL))),
        (SELECT (extract(epoch FROM pg_catalog.max(forgotten)) * 1000)::bigint FROM walpost.consumer_position WHERE consumer = $1),
        ARRAY(SELECT event_id FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = ANY ($3)),
        held.keys, held.scopes
        FROM (SELECT pg_catalog.array_agg(key) AS keys, pg_catalog.array_agg(scope) AS scopes FROM (
          SELECT DISTINCT key, scope FROM walpost.consumer_dead_letter
          WHERE consumer = $1 AND {OPEN} AND {NO_GAP} AND key = ANY ($4)
            AND pg_catalog.sha256(key) = ANY (ARRAY(SELECT pg_catalog.sha256(k) FROM pg_catalog.unnest($4) AS k))) AS letters) AS held"
    )
}

/// The same without a claim; nothing if the partition isn't as its owner left it.
pub fn look_up() -> &'static str {
    statement!(
        "{known}, walpost.consumer_position mine WHERE mine.consumer = $1 AND mine.partition = $2 AND mine.token = $5",
        known = known()
    )
}

/// What holds a key may have been closed since it was looked for. Its letter is locked: after partitions were added, another owner may
/// be about to close it, and would release none that it doesn't see.
pub fn insert_letter() -> &'static str {
    statement!(
        r#"INSERT INTO walpost.consumer_dead_letter
          (consumer, event_id, event_type, partition, "offset", key, headers, value, record_at, status, replaying_since, held_behind,
           error_class, error_code, error_text, first_failed_at, last_failed_at, next_retry_at, scope, shared_id, version, error_summary)
        SELECT $1, $2, $3, $4, $5, $6, $7, $8, pg_catalog.to_timestamp($9 / 1000.0),
          CASE WHEN NOT $10 THEN $15 WHEN first.id IS NULL THEN {released} ELSE {held} END, pg_catalog.clock_timestamp(),
          CASE WHEN $10 THEN first.id END,
          $11, $12, $13, CASE WHEN NOT $10 THEN pg_catalog.clock_timestamp() END, CASE WHEN NOT $10 THEN pg_catalog.clock_timestamp() END,
          pg_catalog.clock_timestamp() + $14 * interval '1 second', $16, $17, $18, $19
        FROM (SELECT (SELECT id FROM walpost.consumer_dead_letter
          WHERE consumer = $1 AND pg_catalog.sha256(key) = pg_catalog.sha256($6) AND key = $6 AND coalesce(scope = $16, true)
            AND {OPEN} AND {NO_GAP} ORDER BY id LIMIT 1 FOR SHARE) AS id) AS first
        ON CONFLICT (consumer, event_id) DO NOTHING"#,
        released = target(Change::Release),
        held = quoted(first_status(true))
    )
}

/// What a call needs of letter `d`.
const LETTER: &str = r#"d.id, d.attempts, d.event_id, d.shared_id, d.event_type, d."offset", d.key, d.headers, d.value,
    (extract(epoch FROM d.record_at) * 1000)::bigint AS at, d.error_code IS NOT DISTINCT FROM 'version_gap' AS is_gap, d.is_accepted"#;

/// The size of letter `d`, for which its value is not read.
const BYTES: &str =
    "coalesce(pg_catalog.octet_length(d.value), 0) + pg_catalog.pg_column_size(d.headers)";

/// Takes up to `$4` letters that can be run, until they have `$5` bytes.
pub fn lock_due_letters(order: IdOrder) -> &'static str {
    match order {
        IdOrder::OldestFirst => statement!("{}", due_letters_by("id")),
        IdOrder::NewestFirst => statement!("{}", due_letters_by("id DESC")),
    }
}

fn due_letters_by(order: &str) -> String {
    format!(
        "WITH due AS (SELECT d.id, {BYTES} AS bytes {runnable} ORDER BY d.{order} LIMIT $4 FOR UPDATE SKIP LOCKED),
        taken AS (
          UPDATE walpost.consumer_dead_letter d SET status = {to},
            replaying_since = CASE WHEN {REPLAYING} THEN replaying_since ELSE pg_catalog.clock_timestamp() END
          WHERE id = ANY (ARRAY(SELECT id FROM (SELECT id, pg_catalog.sum(bytes) OVER (ORDER BY {order}) - bytes AS before FROM due) AS summed WHERE before < $5))
          RETURNING {LETTER})
        SELECT * FROM taken ORDER BY {order}",
        runnable = runnable(),
        to = target(Change::Due)
    )
}

/// Takes up to `$2` letters behind each of letters `$1`, with up to `$3` bytes in all. They have the
/// scope of their head: any other may also wait for a letter of another aggregate.
pub fn lock_followers() -> &'static str {
    statement!(
        "WITH behind AS MATERIALIZED (
          SELECT f.id, f.version, f.bytes, e.head, pg_catalog.bool_and(f.may_run AND f.partition = h.partition AND f.scope IS NOT DISTINCT FROM h.scope)
            OVER (PARTITION BY e.head ORDER BY f.version, f.id) AS may_run
          FROM pg_catalog.unnest($1) WITH ORDINALITY AS e (id, head),
            LATERAL (SELECT * FROM walpost.consumer_dead_letter WHERE id = e.id OFFSET 0) AS h,
            LATERAL ((SELECT NULL::bigint AS version, d.{MAY_RUN} AS may_run, {of_key} AND h.{NO_GAP} AND d.{NO_GAP} AND d.id > h.id ORDER BY d.id LIMIT $2)
              UNION ALL (SELECT d.version, true, {of_key} AND h.{GAP} AND d.{GAP} AND (d.version, d.id) > (h.version, h.id) ORDER BY d.version, d.id LIMIT $2)) AS f)
        SELECT b.head, {LETTER}
        FROM (SELECT *, pg_catalog.sum(bytes) OVER (ORDER BY head, version, id) AS total FROM behind WHERE may_run) AS b,
          LATERAL (SELECT * FROM walpost.consumer_dead_letter WHERE id = b.id OFFSET 0 FOR UPDATE) AS d
        WHERE b.total <= $3 AND d.{OPEN} ORDER BY b.head, b.version, b.id",
        of_key = format_args!(
            "d.id, d.partition, d.scope, {BYTES} AS bytes FROM walpost.consumer_dead_letter d
            WHERE d.consumer = h.consumer AND pg_catalog.sha256(d.key) = pg_catalog.sha256(h.key) AND d.key = h.key
              AND coalesce(d.scope = h.scope, true) AND d.{OPEN}"
        )
    )
}

/// Ends letters `$1`. A follower skips the step to `replaying`, which no other session would see. A
/// letter that was applied keeps its last error. One that is stale or begins to wait for a version spends no attempt.
/// The status is tested in a form that no partial index matches, so that the primary key is used.
pub fn store_outcomes() -> &'static str {
    statement!(
        "UPDATE walpost.consumer_dead_letter d
        SET (status, next_retry_at, attempts, version, error_class, error_code, error_text, error_summary, first_failed_at, last_failed_at) = (
            SELECT ($2)[n], pg_catalog.clock_timestamp() + ($3)[n] * interval '1 second',
              d.attempts + (failed_at IS NOT NULL AND ($4)[n] IS NULL)::integer, coalesce(($4)[n], d.version),
              coalesce(($5)[n], d.error_class), coalesce(($6)[n], d.error_code), coalesce(($7)[n], d.error_text), coalesce(($8)[n], d.error_summary),
              coalesce(d.first_failed_at, failed_at), coalesce(failed_at, d.last_failed_at)
            FROM pg_catalog.array_position($1, d.id) AS n,
              LATERAL (SELECT CASE WHEN ($2)[n] <> {resolved} THEN pg_catalog.clock_timestamp() END AS failed_at) AS f),
          held_behind = NULL
        WHERE d.id = ANY ($1) AND NOT d.{CLOSED}",
        resolved = target(Change::Resolve)
    )
}

/// Releases the next letter of each aggregate that has one of letters `$1`.
pub const RELEASE: &str =
    "SELECT walpost.consumer_release(pg_catalog.max(id)) FROM walpost.consumer_dead_letter
    WHERE id = ANY ($1) AND key IS NOT NULL GROUP BY key, scope";

/// A page of the partition's open letters after id `$4`: their event ids, and the text of their last header `$3`. With
/// `$6` also their values, until those have `$7` bytes.
pub fn letter_ids() -> &'static str {
    statement!(
        "SELECT id, event_id, CASE WHEN pg_catalog.jsonb_typeof(header) = 'string' THEN header #>> '{{}}' END, value, scope, key_hash
        FROM (SELECT *, pg_catalog.sum(pg_catalog.octet_length(value)) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING EXCLUDE CURRENT ROW) AS bytes_before
            FROM (SELECT id, coalesce(shared_id, event_id) AS event_id, headers, CASE WHEN $6 THEN value END AS value, scope, {KEY_HASH} AS key_hash
              FROM walpost.consumer_dead_letter
              WHERE consumer = $1 AND partition = $2 AND {OPEN} AND id > $4 ORDER BY id LIMIT $5) AS letters) AS page
          LEFT JOIN LATERAL (SELECT pair -> 1 AS header FROM pg_catalog.jsonb_array_elements(headers) WITH ORDINALITY AS h (pair, n)
            WHERE pair ->> 0 = $3 ORDER BY n DESC LIMIT 1) AS last ON true
        WHERE coalesce(bytes_before, 0) < $7 ORDER BY id"
    )
}

/// Moves letter `$1` and its claim to name `$2`, with `shared_id` `$3` and `key_hash` `$4`. Returns no row if that event is in the inbox or has a letter.
pub const RENAME: &str = r#"WITH letter AS MATERIALIZED (
      SELECT consumer, event_id, partition, "offset", record_at, scope FROM walpost.consumer_dead_letter WHERE id = $1
    ), claimed AS (
      INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at, scope, key_hash)
      SELECT l.consumer, $2, l.partition, l."offset", l.record_at, l.scope, $4 FROM letter l
      WHERE NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o WHERE o.consumer = l.consumer AND o.event_id = $2)
      ON CONFLICT DO NOTHING RETURNING 1
    ), unclaimed AS (
      DELETE FROM walpost.inbox i USING letter l, claimed WHERE i.consumer = l.consumer AND i.event_id = l.event_id
    )
    UPDATE walpost.consumer_dead_letter SET event_id = $2, shared_id = $3 FROM claimed WHERE id = $1 RETURNING id"#;

pub const MOVE: &str = "UPDATE walpost.consumer_position SET next_offset = $3, token = $4, updated_at = pg_catalog.clock_timestamp()
    WHERE consumer = $1 AND partition = $2";

/// Calls `function` for each record, in order.
pub fn call(function: &str) -> String {
    format!(
        r#"SELECT {function}(ROW(e.id, e.type, e.key, pg_catalog.to_timestamp(e.at / 1000.0), e.headers,
      pg_catalog.convert_from(e.value, 'UTF8')::pg_catalog.jsonb, e.partition, e."offset")::walpost.event)
    FROM ROWS FROM (pg_catalog.unnest($1), pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5),
      pg_catalog.unnest($6), pg_catalog.unnest($7), pg_catalog.unnest($8)) AS e (id, type, key, at, headers, value, partition, "offset")"#
    )
}

/// What [`call`] does to a value.
pub const PAYLOAD: &str = "SELECT pg_catalog.convert_from($1, 'UTF8')::pg_catalog.jsonb IS NULL";

/// A deferred constraint would fail at the commit, which does not tell which event broke it. The check is rolled back: only
/// that gives each constraint its own mode again for the next event.
pub const CHECK_CONSTRAINTS: &str = "SAVEPOINT walpost_check; SET CONSTRAINTS ALL IMMEDIATE;
    ROLLBACK TO SAVEPOINT walpost_check; RELEASE SAVEPOINT walpost";
