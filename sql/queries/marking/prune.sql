-- Deletes the entries of some batches whose rows are not unsent, so that a row which is set back later becomes a stray.
-- What is left of the round's own batches is due again in 30 s.
--
-- {batches}    the ids of the batches, as an array
-- {of_round}   the ids of those that the round has read
-- {in_range}   the range of order_by that read_due.sql has returned
-- {has_groups}, {is_in_all_groups}  see the files of those names
-- {may_wait}   whether the publisher reads commits that still wait for a synchronous standby
-- $1           the hashes of the rows that the round has noted
WITH batch AS MATERIALIZED (
  SELECT id, entries, order_values, event_ids, stored_by, stored_at, id = ANY ({of_round}) AS is_of_round,
    -- The server streams a commit just before it is visible, or long before if it waits for a standby. So a row may be yet to
    -- appear while an older transaction is open. After a restore, stored_by can lie in the future.
    stored_by >= pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text::bigint
      AND stored_by < pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint
      AND (stored_at > pg_catalog.now() - interval '1 minute'
        OR ({may_wait} AND pg_catalog.current_setting('synchronous_standby_names') <> '')) AS may_lack_rows
  FROM walpost.to_mark WHERE id = ANY ({batches}) FOR UPDATE SKIP LOCKED
), entry AS MATERIALIZED (
  SELECT b.id, b.is_of_round, b.may_lack_rows, b.stored_by, b.stored_at, e.order_text, e.id_text
  FROM batch b, ROWS FROM (pg_catalog.unnest(b.order_values), pg_catalog.unnest(b.event_ids)) e (order_text, id_text)
), sought AS MATERIALIZED (
  SELECT pg_catalog.array_agg(order_text) AS order_texts, pg_catalog.array_agg(id_text) AS id_texts FROM entry
), unsent AS MATERIALIZED (
  SELECT pg_catalog.array_agg(o.order_text) AS order_texts, pg_catalog.array_agg(o.id_text) AS id_texts,
    -- The rows of a group with another `where` stay due for its own publisher.
    CASE WHEN bool_or(NOT o.is_event) THEN interval '0' ELSE interval '30 seconds' END AS delay
  FROM (
    SELECT {order_text} AS order_text, {id_text} AS id_text, {is_event} IS TRUE AS is_event
    FROM {table} WHERE {in_range} AND ({unsent}) AND ({is_event} OR {has_groups}) AND {is_in_all_groups} OFFSET 0
  ) o
  WHERE ((o.order_text, o.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM sought)
    OR ('', o.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM sought)) IS TRUE
), kept AS MATERIALIZED (
  SELECT * FROM entry e
  WHERE ((e.order_text, e.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM unsent)
    OR (e.order_text = '' AND e.id_text IN (SELECT pg_catalog.unnest(id_texts) FROM unsent))
    -- A row that the round has noted was visible, and so was that of a resend.
    OR (e.may_lack_rows AND e.order_text <> ''
      AND pg_catalog.hashtextextended(e.order_text || ' ' || e.id_text, 0) NOT IN (SELECT pg_catalog.unnest((SELECT $1::bigint[]))))) IS TRUE
), unchanged AS MATERIALIZED (
  -- The round's small batches are merged even if they have lost no entry, as each dead letter may have one of its own.
  SELECT id, bool_or(is_of_round) AS is_of_round
  FROM (SELECT id, entries AS lacking, is_of_round FROM batch WHERE entries >= 1000 OR NOT is_of_round
    UNION ALL SELECT id, -1, NULL FROM kept) counted
  GROUP BY id HAVING sum(lacking) = 0
), postponed AS (
  UPDATE walpost.to_mark SET due_at = pg_catalog.now() + (SELECT delay FROM unsent)
  WHERE id = ANY (ARRAY(SELECT id FROM unchanged WHERE is_of_round))
), deleted AS (
  DELETE FROM walpost.to_mark WHERE id = ANY (ARRAY(SELECT id FROM batch EXCEPT SELECT id FROM unchanged))
)
INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids, stored_by, stored_at, due_at)
SELECT {outbox}, {order_column}, {id_column}, count(*), pg_catalog.array_agg(order_text), pg_catalog.array_agg(id_text),
  max(stored_by), max(stored_at), pg_catalog.now() + CASE WHEN is_of_round THEN (SELECT delay FROM unsent) ELSE interval '0' END
FROM (
  -- A batch that may lack rows is merged with no other, which would renew that one's minute.
  SELECT *, (row_number() OVER (PARTITION BY is_of_round, may_lack_rows) - 1) / 5000 AS part, CASE WHEN may_lack_rows THEN id END AS apart
  FROM kept
  WHERE (id IN (SELECT pg_catalog.unnest(ARRAY(SELECT id FROM unchanged)))) IS NOT TRUE
) rest
GROUP BY is_of_round, apart, part
