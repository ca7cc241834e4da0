-- Marks some rows that read_rows.sql has noted. It leaves a locked row, and one that has changed since, to a later round.
-- The caller commits only if the result shows no harm.
--
-- {is_near}           narrows the table to about those rows: by their ctid, or by `unsent` and a range of order_by if it has partitions
-- {is_noted}          whether the row's partition, ctid and xmin were noted, so that it is still unsent
-- {has_no_letter}     see has_no_letter.sql; the slots have passed these rows, so this snapshot has their dead letters
-- {slots_behind}, {is_in_all_groups}  see the files of those names
-- {mark_sent}         key `mark_sent`
-- {set_trigger_path}  always true; sets search_path for the table's triggers
WITH due AS MATERIALIZED (
  SELECT count(*) AS rows, pg_catalog.array_agg(o.partition) AS partitions,
    pg_catalog.jsonb_object_agg(pg_catalog.concat(o.partition, o.place), NULL::int) AS places
  FROM (
    SELECT tableoid AS partition, ctid AS place, {order_text} AS order_text, {id_text} AS id_text
    FROM {table} WHERE {is_near} AND {is_noted} AND {is_in_all_groups}
    OFFSET 0 FOR NO KEY UPDATE SKIP LOCKED
  ) o
  WHERE {has_no_letter} AND NOT EXISTS ({slots_behind})
), marked AS (
  UPDATE {table} SET {mark_sent}
  WHERE {is_near}
    AND (SELECT due.places FROM due) ? pg_catalog.concat(tableoid, ctid)
    AND {set_trigger_path}
  RETURNING ({unsent}) IS FALSE AS is_sent, ({is_event}) IS TRUE AS is_event, tableoid AS partition
), recorded AS (
  -- A marked row with this xmin is known to be an event, even among the rows from before the slot.
  INSERT INTO walpost.marked_by (xid) SELECT pg_catalog.pg_current_xact_id()::text::bigint WHERE EXISTS (SELECT FROM marked)
  ON CONFLICT (xid) DO UPDATE SET at = excluded.at
)
SELECT count(*) AS rows,
  count(*) FILTER (WHERE is_sent) < (SELECT rows FROM due) AS stays_unsent,
  bool_or(NOT is_event) IS TRUE AS is_no_event,
  -- A partition has gained a row. The server streams that as an insert.
  EXISTS (SELECT partition FROM marked EXCEPT ALL SELECT pg_catalog.unnest(partitions) FROM due) AS has_moved
FROM marked
