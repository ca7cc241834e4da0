-- Records at a consumer's first start that its handler is table. A later start locks no row.
-- $1 consumer
UPDATE walpost.consumer_position SET writes_table = true
WHERE consumer = $1 AND NOT EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1 AND writes_table)
