-- Notes the unsent rows of some batches, and the end of the WAL. The server takes its snapshot before it reads that LSN, so all
-- these rows have committed below it.
--
-- {batches}        the ids of the batches, as an array
-- {in_range}       the range of order_by that read_due.sql has returned
-- {is_written}     true, or whether the row was written before a cutoff
-- {has_no_letter}, {is_in_all_groups}  see the files of those names
-- {most_rows}      the limit for all rows, which matters only if rows share an entry
-- {batch_rows}     the number of rows that one UPDATE marks
WITH entry AS MATERIALIZED (
  SELECT pg_catalog.array_agg(e.order_text) AS order_texts, pg_catalog.array_agg(e.id_text) AS id_texts
  FROM walpost.to_mark b, ROWS FROM (pg_catalog.unnest(b.order_values), pg_catalog.unnest(b.event_ids)) e (order_text, id_text)
  WHERE b.id = ANY ({batches})
), noted AS (
  SELECT o.*, row_number() OVER () - 1 AS rank
  FROM (
    SELECT tableoid AS partition, ctid AS place, xmin AS written_by, {order_text} AS order_text, {id_text} AS id_text
    FROM {table} WHERE {in_range} AND ({unsent}) AND {is_event} AND {is_in_all_groups} AND {is_written}
    ORDER BY {order_by} OFFSET 0
  ) o
  WHERE ((o.order_text, o.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM entry)
      -- The entry of a resend may have only the event id.
      OR ('', o.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM entry)) IS TRUE
    AND {has_no_letter}
  LIMIT {most_rows}
)
-- shared: groups of noted rows
SELECT pg_catalog.array_agg(place)::text AS places, pg_catalog.array_agg(pg_catalog.concat(partition, place, written_by))::text AS versions,
  min(rank) AS rank, count(*) AS rows,
  (pg_catalog.array_agg(order_text ORDER BY rank))[1] AS low, (pg_catalog.array_agg(order_text ORDER BY rank DESC))[1] AS high,
  pg_catalog.array_agg(pg_catalog.hashtextextended(order_text || ' ' || id_text, 0)) AS hashes,
  pg_catalog.pg_current_wal_insert_lsn()::text AS lsn
FROM noted GROUP BY rank / {batch_rows} ORDER BY min(rank)
-- end
