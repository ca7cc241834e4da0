-- Keeps the records of partitions valid after pg_upgrade. A record is void once its partition is attached again, and
-- pg_upgrade does that to each. It creates all tables, attaches the partitions, creates the indexes, and then copies the files.
-- The xmin of a row of pg_attribute shows when its relation was created.
UPDATE walpost.covered_partition r SET attached = walpost.attached(r.partition)
WHERE CASE
  -- Only after an upgrade is a record older than the table that stores it.
  WHEN walpost.writer(r.xmin)::text::bigint < (
    SELECT walpost.writer(xmin)::text::bigint FROM pg_catalog.pg_attribute
    WHERE attrelid = pg_catalog.to_regclass('walpost.covered_partition') AND attnum = -1)
  -- The upgrade attached the partition before it created this index. A later attachment is the operator's.
  THEN walpost.attached(r.partition)::text::bigint - 1 <= (
    SELECT walpost.writer(xmin)::text::bigint FROM pg_catalog.pg_attribute
    WHERE attrelid = pg_catalog.to_regclass('walpost.covered_partition_pkey') AND attnum = 1)
END
