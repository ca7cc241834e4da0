-- Names the next page of open dead letters that another mapping has stored. Those without a row are left out unless their topic changes.
-- $1 slot, $2 tables, $3 the fingerprints of their present mappings, $4 the topics that change, $5 the id after which the page
-- begins, $6 its most dead letters, $7 the bytes after which it ends
WITH page AS (
  SELECT * FROM walpost.dead_letter
  WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND position_lsn IS NOT NULL
    AND outbox = ANY ($2) AND mapped_by IS DISTINCT FROM $3[pg_catalog.array_position($2, outbox)]
    AND (raw IS NOT NULL OR source_row IS NOT NULL OR topic = ANY ($4)) AND id > $5
  ORDER BY id LIMIT $6
), sized AS (
  SELECT id, coalesce(pg_catalog.length(source_row::text), 0) +
    \include parts/dead_letter_size.sql
    AS bytes
  FROM page
)
SELECT id FROM (SELECT id, pg_catalog.sum(bytes) OVER (ORDER BY id) - bytes AS before FROM sized) summed
WHERE before < $7
ORDER BY id
