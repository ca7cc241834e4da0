-- For a consumer: counts by error code the selected dead letters whose replay needs a decision.
SELECT error_code, pg_catalog.count(*) AS count
FROM (
  SELECT l.error_code FROM (
    -- shared: dead letters of consumers
    -- They get the columns of walpost.dead_letter. It is no view, because the sessions of commands read none.
    SELECT d.id, d.consumer AS slot, ''::text AS outbox, d.event_id, NULL::integer AS life,
      NULL::pg_catalog.pg_lsn AS position_lsn, NULL::integer AS position_ordinal, d.record_at AS committed_at,
      coalesce(p.topic, '') AS topic, d.partition, d."offset", d.key, d.headers, d.value AS payload, NULL::jsonb AS raw,
      (extract(epoch FROM d.record_at) * 1000)::bigint AS record_ms,
      d.status, d.error_class, d.error_code, d.error_text, d.error_summary, d.attempts,
      d.first_failed_at, d.last_failed_at, d.next_retry_at, d.held_behind, d.acted_by, d.acted_at
    FROM walpost.consumer_dead_letter d
      LEFT JOIN walpost.consumer_position p ON p.consumer = d.consumer AND p.partition = d.partition
    -- end
  ) l
  WHERE status IN ('pending', 'dead') /* allows Replay */ AND
    -- shared: needs decision
    coalesce(error_code IN ('older_than_inbox', 'reused_id', 'version_gap', 'version_late'), false)
    -- end
    AND
    -- shared: selection
    -- $1 owner, $2 ids, $3 event id, $4 further ids of that event, $5 key, $6 topic, $7 error code, $8 statuses, $9 since, $10 until,
    -- $11 the id after which it begins, $12 limit. NULL excludes nothing.
    l.slot = $1 AND ($2 IS NULL OR l.id = ANY ($2)) AND ($3 IS NULL OR l.event_id = $3 OR $4 IS NOT NULL AND l.id = ANY ($4))
    AND ($5 IS NULL OR l.key = $5 OR pg_catalog.convert_to('\x' || pg_catalog.encode(l.key, 'hex'), 'UTF8') = $5)
    AND ($6 IS NULL OR l.topic = $6) AND ($7 IS NULL OR pg_catalog.lower(l.error_code) = pg_catalog.lower($7))
    AND ($8 IS NULL OR l.status = ANY ($8))
    AND ($9 IS NULL OR coalesce(l.first_failed_at, l.committed_at, l.acted_at) >= $9::timestamptz)
    AND ($10 IS NULL OR coalesce(l.first_failed_at, l.committed_at, l.acted_at) < $10::timestamptz)
    AND l.id > $11 ORDER BY l.id LIMIT $12
    -- end
) selected
GROUP BY error_code
