-- Removes a batch of old events from a partition's inbox, and raises column forgotten to the newest of their times.
-- Returns their number, or no row for none. Events at the position or above it stay, as they will be read again.
-- One with a future time stays until then: otherwise forgotten would make all other events look old.
-- $1 consumer, $2 partition, $3 seconds to keep, $4 how many
WITH mine AS MATERIALIZED (
  SELECT next_offset FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 FOR UPDATE
), old AS (
  DELETE FROM walpost.inbox i WHERE i.consumer = $1 AND i.event_id = ANY (ARRAY(
    SELECT o.event_id FROM walpost.inbox o, mine
    WHERE o.consumer = $1 AND o.partition = $2 AND o."offset" < mine.next_offset
      AND o.processed_at < pg_catalog.now() - $3 * interval '1 second'
        AND o.record_at < pg_catalog.now() - $3 * interval '1 second'
    ORDER BY o.processed_at LIMIT $4))
  RETURNING i.record_at
), newest AS (SELECT pg_catalog.max(record_at) AS at, pg_catalog.count(*) AS rows FROM old)
UPDATE walpost.consumer_position p SET forgotten = greatest(p.forgotten, newest.at) FROM newest
WHERE p.consumer = $1 AND p.partition = $2 AND newest.rows > 0 RETURNING newest.rows
