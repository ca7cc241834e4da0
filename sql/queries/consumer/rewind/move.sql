-- Moves the positions back, deletes the resolved dead letters of the range, and writes the audit log. An event has only
-- one dead letter, so with a resolved one it would be lost if it failed again.
-- $1 consumer; for each partition: $2 number, $3 first offset of the range
-- $4 the time in milliseconds, or NULL for earliest, $5 new fencing token, $6 details for the audit log
WITH s AS MATERIALIZED (
  SELECT *, pg_catalog.to_timestamp($4 / 1000::pg_catalog.float8) AS at
  FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) AS s (partition, start)
), moved AS (
  UPDATE walpost.consumer_position p
  SET next_offset = least(p.next_offset, s.start), token = $5, updated_at = pg_catalog.clock_timestamp(),
    -- An earlier rewind that is not finished keeps its reach.
    rewound_from = greatest(p.rewound_from, p.next_offset),
    rewound_to = CASE WHEN p.next_offset < p.rewound_from AND (p.rewound_to IS NULL OR p.rewound_to < s.at)
      THEN p.rewound_to ELSE s.at END
  FROM s WHERE p.consumer = $1 AND p.partition = s.partition
), letters AS (
  DELETE FROM walpost.consumer_dead_letter d USING s
  WHERE d.consumer = $1 AND d.partition = s.partition AND d."offset" >= s.start AND d.status = 'resolved'
)
INSERT INTO walpost.audit_log (verb, detail) VALUES ('rewind', $6 || pg_catalog.jsonb_build_object('consumer', $1))
