-- Locks and returns the dead letters that can be retried right after each head, the first open one of a key.
-- They end before the first that must wait, is of another partition, or has another scope: that one may also
-- wait for a dead letter of another aggregate. Column head is the index in $1, from 1.
-- $1 ids of the heads, $2 how many for each, $3 the most bytes in all
WITH behind AS MATERIALIZED (
  SELECT f.id, f.version, f.bytes, e.head,
    pg_catalog.bool_and(f.may_run AND f.partition = h.partition AND f.scope IS NOT DISTINCT FROM h.scope)
      OVER (PARTITION BY e.head ORDER BY f.version, f.id) AS may_run
  FROM pg_catalog.unnest($1) WITH ORDINALITY AS e (id, head),
    LATERAL (SELECT * FROM walpost.consumer_dead_letter WHERE id = e.id OFFSET 0) AS h,
    LATERAL ((
      -- An ordinary head is followed by ordinary dead letters, by id.
      -- One that holds no key is a head of its own. One without a version may have to wait for such a one.
      SELECT NULL::bigint AS version, d.status IN ('replaying', 'held') /* runnable */ AND d.holds_key AND h.holds_key
        AND (d.version IS NOT NULL OR h.version IS NULL) AS may_run,
      -- shared: of the same aggregate
      d.id, d.partition, d.scope,
      coalesce(pg_catalog.octet_length(d.value), 0) + pg_catalog.pg_column_size(d.headers) AS bytes
      FROM walpost.consumer_dead_letter d
      WHERE d.consumer = h.consumer AND pg_catalog.sha256(d.key) = pg_catalog.sha256(h.key) AND d.key = h.key
        AND coalesce(d.scope = h.scope, true) AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
      -- end
        AND h.error_code IS DISTINCT FROM 'version_gap' AND d.error_code IS DISTINCT FROM 'version_gap' AND d.id > h.id
      ORDER BY d.id LIMIT $2
    ) UNION ALL (
      -- A head that has waited for a version is followed by the others that do, by version.
      SELECT d.version, true,
      -- shared: of the same aggregate
      d.id, d.partition, d.scope,
      coalesce(pg_catalog.octet_length(d.value), 0) + pg_catalog.pg_column_size(d.headers) AS bytes
      FROM walpost.consumer_dead_letter d
      WHERE d.consumer = h.consumer AND pg_catalog.sha256(d.key) = pg_catalog.sha256(h.key) AND d.key = h.key
        AND coalesce(d.scope = h.scope, true) AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
      -- end
        AND h.error_code = 'version_gap' AND d.error_code = 'version_gap' AND (d.version, d.id) > (h.version, h.id)
      ORDER BY d.version, d.id LIMIT $2
    )) AS f
)
SELECT b.head,
  \include parts/columns_for_a_retry.sql
FROM (SELECT *, pg_catalog.sum(bytes) OVER (ORDER BY head, version, id) AS total FROM behind WHERE may_run) AS b,
  LATERAL (SELECT * FROM walpost.consumer_dead_letter WHERE id = b.id OFFSET 0 FOR UPDATE) AS d
WHERE b.total <= $3 AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
ORDER BY b.head, b.version, b.id
