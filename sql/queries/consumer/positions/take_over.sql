-- Makes this worker a partition's owner by storing a new fencing token. A partition that was added to the topic
-- begins at offset 0. Returns no row if the consumer has no position at all.
-- $1 consumer, $2 partition, $3 topic, $4 token
INSERT INTO walpost.consumer_position AS p (consumer, partition, topic, first_offset, next_offset, token, added_at)
SELECT $1, $2, $3, 0, 0, $4, pg_catalog.clock_timestamp()
WHERE EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1)
ON CONFLICT (consumer, partition) DO UPDATE SET token = excluded.token, updated_at = pg_catalog.clock_timestamp(),
  -- Token 0 means that no worker has owned the partition. A later position is lower only if an operator has moved it back.
  first_offset = CASE WHEN p.token = 0 OR p.next_offset < p.first_offset THEN p.next_offset ELSE p.first_offset END
RETURNING p.next_offset, p.has_gap, p.gaps_accepted, p.ctid AS address,
  coalesce(p.rewound_from, 0) AS rewound_from, (extract(epoch FROM p.rewound_to) * 1000)::bigint AS rewound_to,
  (SELECT (extract(epoch FROM pg_catalog.max(o.forgotten)) * 1000)::bigint FROM walpost.consumer_position o
    WHERE o.consumer = $1) AS forgotten
