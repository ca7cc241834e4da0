-- For --accept-gap: moves positions past the records that Kafka no longer has, and writes the audit log.
-- $1 consumer, $2 the topic's current id, $3 its number of partitions, $4 new fencing token, $5 text for the log
-- One element for each gap: $6 partition, $7 position, $8 Kafka's first offset, $9 whether offsets are reused
WITH gap AS MATERIALIZED (
  SELECT p.partition, g.beginning, g.is_recreated, '@' || pg_catalog.to_hex($4) AS suffix
  FROM walpost.consumer_position p
    JOIN ROWS FROM (pg_catalog.unnest($6), pg_catalog.unnest($7), pg_catalog.unnest($8), pg_catalog.unnest($9))
      AS g (partition, position, beginning, is_recreated) USING (partition)
  -- A position that another process has moved meanwhile stays.
  WHERE p.consumer = $1 AND (p.next_offset = g.position OR p.has_gap OR p.topic_id IS DISTINCT FROM $2)
  FOR UPDATE OF p
), moved AS (
  -- The new token fences a worker that still has the partition.
  UPDATE walpost.consumer_position p
  SET first_offset = g.beginning, next_offset = g.beginning, token = $4, topic_id = $2, updated_at = pg_catalog.clock_timestamp(),
    has_gap = false, gaps_accepted = p.gaps_accepted + 1,
    -- A rewind does not cover other records at the same offsets.
    rewound_from = CASE WHEN NOT g.is_recreated AND p.partition < $3 THEN p.rewound_from END,
    added_at = CASE WHEN p.topic_id <> $2 THEN pg_catalog.clock_timestamp() ELSE p.added_at END
  FROM gap g WHERE p.consumer = $1 AND p.partition = g.partition
), claims AS (
  -- An event without an id is stored as PARTITION/OFFSET. A recreated topic reuses those, so the old ones get a suffix.
  UPDATE walpost.inbox i SET event_id = i.event_id || g.suffix FROM gap g
  WHERE i.consumer = $1 AND i.partition = g.partition AND g.is_recreated
    AND i.event_id = i.partition || '/' || i."offset"
), letters AS (
  -- Only a partition's owner retries its dead letters, so those of a partition that is gone move to partition 0.
  UPDATE walpost.consumer_dead_letter d SET partition = CASE WHEN d.partition < $3 THEN d.partition ELSE 0 END,
    event_id = d.event_id || CASE WHEN d.event_id = d.partition || '/' || d."offset" THEN g.suffix ELSE '' END
  FROM gap g WHERE d.consumer = $1 AND d.partition = g.partition AND (g.is_recreated OR d.partition >= $3)
)
INSERT INTO walpost.audit_log (verb, detail)
VALUES ('accept-gap', pg_catalog.jsonb_build_object('consumer', $1, 'gap', $5))
