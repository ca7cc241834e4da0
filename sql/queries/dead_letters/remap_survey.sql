-- Counts the open dead letters that another mapping has stored, by table and topic. Each group has the headers of its first one.
-- $1 slot, $2 tables, $3 the fingerprints of their present mappings
SELECT g.*, (SELECT headers FROM walpost.dead_letter d WHERE d.id = g.first) AS headers
FROM (
  SELECT outbox, topic, raw IS NOT NULL OR source_row IS NOT NULL AS has_row, pg_catalog.min(id) AS first, pg_catalog.count(*) AS count
  FROM walpost.dead_letter
  WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND position_lsn IS NOT NULL
    AND outbox = ANY ($2) AND mapped_by IS DISTINCT FROM $3[pg_catalog.array_position($2, outbox)]
  GROUP BY outbox, topic, has_row
) g
