-- Locks the first open dead letters of each key. One that another session has locked comes without its columns.
-- $1 slot; for each key: $2 topic, $3 key, $4 how many to lock; $5 the only table that counts or NULL, $6 tables that do not count,
-- $7 ids that are in flight, $8 how far to count
SELECT k.number, o.total, o.id, l.*
FROM unnest($2, $3, $4) WITH ORDINALITY k (topic, key, max_rows, number)
  CROSS JOIN LATERAL (
    SELECT id, pg_catalog.count(*) OVER () AS total
    FROM (
      SELECT id, life, position_lsn, position_ordinal FROM walpost.dead_letter d
      -- The index has the key's hash, because a key may be longer than an index entry.
      WHERE slot = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(k.key) AND d.key = k.key AND d.topic = k.topic
        AND ($5 IS NULL OR outbox = $5) AND outbox <> ALL ($6)
        AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND position_lsn IS NOT NULL AND id <> ALL ($7)
      ORDER BY life, position_lsn, position_ordinal LIMIT $8) counted
    ORDER BY life, position_lsn, position_ordinal LIMIT k.max_rows
  ) o
  LEFT JOIN LATERAL (
    SELECT life, position_lsn::text, position_ordinal, status, error_class IS NOT NULL AS failed,
      \include parts/dead_letter_size.sql
      AS bytes,
      \include parts/awaited.sql
      IS NOT NULL OR
      \include parts/awaits_resend.sql
      AS waits
    FROM walpost.dead_letter d WHERE d.id = o.id
    FOR UPDATE SKIP LOCKED
  ) l ON true
