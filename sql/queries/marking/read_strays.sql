-- Notes the unsent rows that have neither an entry nor an open dead letter, and the end of the WAL. Those that are still so once
-- every slot has passed that LSN are strays.
--
-- {among}          the rows from before a cutoff, or those that an earlier run of this statement has noted
-- {has_no_letter}  see has_no_letter.sql
-- {most_rows}      the limit for all rows
-- {batch_rows}     the same, so that they form one group
WITH entry AS MATERIALIZED (
  SELECT e.* FROM walpost.to_mark b, ROWS FROM (pg_catalog.unnest(b.order_values), pg_catalog.unnest(b.event_ids)) e (order_text, id_text)
  WHERE b.outbox = {outbox} AND b.order_column = {order_column} AND b.id_column = {id_column}
), noted AS (
  SELECT stray.*, row_number() OVER () - 1 AS rank
  FROM (
    SELECT o.partition, o.place, o.written_by, o.order_text, o.id_text
    FROM (
      SELECT tableoid AS partition, ctid AS place, xmin AS written_by, {order_by} AS order_value, {order_text} AS order_text, {id_text} AS id_text
      FROM {table} WHERE {among} AND ({unsent}) AND {is_event}
      -- So many rows include enough strays, even if all entries have theirs among them.
      LIMIT (SELECT count(*) FROM entry) + 2 * {most_rows}
    ) o
    -- There may be a million entries, so these are joins, which the server can divide to fit its memory.
    WHERE NOT EXISTS (SELECT FROM entry e WHERE e.order_text = o.order_text AND e.id_text = o.id_text)
      AND NOT EXISTS (SELECT FROM entry e WHERE e.order_text = '' AND e.id_text = o.id_text)
      AND {has_no_letter}
    ORDER BY o.order_value LIMIT {most_rows}
  ) stray
)
-- shared: groups of noted rows
SELECT pg_catalog.array_agg(place)::text AS places, pg_catalog.array_agg(pg_catalog.concat(partition, place, written_by))::text AS versions,
  min(rank) AS rank, count(*) AS rows,
  (pg_catalog.array_agg(order_text ORDER BY rank))[1] AS low, (pg_catalog.array_agg(order_text ORDER BY rank DESC))[1] AS high,
  pg_catalog.array_agg(pg_catalog.hashtextextended(order_text || ' ' || id_text, 0)) AS hashes,
  pg_catalog.pg_current_wal_insert_lsn()::text AS lsn
FROM noted GROUP BY rank / {batch_rows} ORDER BY min(rank)
-- end
