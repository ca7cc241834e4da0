-- Deletes the entries that are no longer needed from some batches of walpost.to_mark. It changes no row of the outbox table.
--
-- An entry says that one row was delivered, and so permits it to be marked as sent. A row of walpost.to_mark is a batch of entries.
-- A round of marking reads the batches that are due, looks their rows up, marks those, and then runs this statement.
--
-- An entry stays while its row is unsent and can still be marked, or may not be visible yet. Any other entry goes, so that a row which
-- somebody later sets back to unsent is not marked again. Steps 1 to 3 decide that. Steps 4 and 5 only pack what stays into batches.
-- For example, a batch has the entries 7, 8 and 9. The round has marked row 7, row 8 was locked, and row 9 was deleted long ago.
-- The batch is then replaced by one with entry 8, which is due in 30 seconds.
--
-- Read "(x IN (SELECT unnest(list) FROM t)) IS TRUE" as "x is in that list". In this form the server builds one hash table, whatever its
-- statistics say. OFFSET 0 keeps it from building one for each partition.
--
-- walpost replaces each name in braces. README.md lists those that describe the outbox table, and the others are:
-- {batches}    the ids of the batches, as an array
-- {of_round}   the ids of those among them that the round has read
-- {in_range}   the range of order_by that read_due.sql has returned
-- {has_groups}, {is_in_all_groups}  see the files of those names
-- {may_wait}   whether the publisher reads commits that still wait for a synchronous standby
-- $1           the hashes of the rows that the round has found; see read_rows.sql
WITH constant AS NOT MATERIALIZED (
  SELECT
    -- The order_by of an entry that has only the event id, as that of a resend may.
    ''::text AS no_order,
    -- The server streams a commit before it is visible, but not longer than this, unless it waits for a standby.
    interval '1 minute' AS longest_commit,
    interval '30 seconds' AS retry_after,
    -- Numbers of entries.
    1000 AS small_batch,
    5000 AS full_batch
), batch AS MATERIALIZED (
  -- Step 1: lock the batches. Those that another publisher has locked are left to it.
  SELECT id, entries, order_values, event_ids, stored_by, stored_at, id = ANY ({of_round}) AS is_of_round,
    -- Its rows may be yet to appear while a transaction is open that is older than the batch.
    stored_by >= pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text::bigint
      -- After a restore, stored_by can lie in the future.
      AND stored_by < pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint
      -- That ends after the longest commit, unless the commit may be waiting for a synchronous standby.
      AND (stored_at > pg_catalog.now() - longest_commit
        OR ({may_wait} AND pg_catalog.current_setting('synchronous_standby_names') <> '')) AS may_lack_rows
  FROM walpost.to_mark, constant WHERE id = ANY ({batches}) FOR UPDATE OF to_mark SKIP LOCKED
), entry AS MATERIALIZED (
  SELECT b.id AS batch_id, b.entries AS batch_size, b.is_of_round, b.may_lack_rows, b.stored_by, b.stored_at, e.order_text, e.id_text
  FROM batch b, ROWS FROM (pg_catalog.unnest(b.order_values), pg_catalog.unnest(b.event_ids)) e (order_text, id_text)
), all_entries AS MATERIALIZED (
  SELECT pg_catalog.array_agg(order_text) AS order_texts, pg_catalog.array_agg(id_text) AS id_texts FROM entry
), unsent_rows AS MATERIALIZED (
  -- Step 2: find the unsent rows that these entries name. The row of another group counts too, whatever our `where` says.
  SELECT pg_catalog.array_agg(o.order_text) AS order_texts, pg_catalog.array_agg(o.id_text) AS id_texts,
    bool_or(NOT o.is_event) AS has_row_of_other_group
  FROM constant, (
    SELECT {order_text} AS order_text, {id_text} AS id_text, {is_event} IS TRUE AS is_event
    FROM {table} WHERE {in_range} AND ({unsent}) AND ({is_event} OR {has_groups}) AND {is_in_all_groups} OFFSET 0
  ) o
  WHERE ((o.order_text, o.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM all_entries)
    OR (no_order, o.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM all_entries)) IS TRUE
), kept AS MATERIALIZED (
  -- Step 3: choose the entries that stay.
  SELECT e.* FROM entry e, constant
  WHERE (
    -- Its row is unsent.
    (e.order_text, e.id_text) IN (SELECT pg_catalog.unnest(order_texts), pg_catalog.unnest(id_texts) FROM unsent_rows)
    OR (e.order_text = no_order AND e.id_text IN (SELECT pg_catalog.unnest(id_texts) FROM unsent_rows))
    -- Its row may not be visible yet. That of a resend was visible, and so was one that the round has found.
    OR (e.may_lack_rows AND e.order_text <> no_order
      AND pg_catalog.hashtextextended(e.order_text || ' ' || e.id_text, 0) NOT IN (SELECT pg_catalog.unnest((SELECT $1::bigint[]))))
  ) IS TRUE
), untouched AS MATERIALIZED (
  -- Step 4: a batch that keeps all its entries stays as it is. But the round's small ones are merged, as each dead letter may have its own.
  SELECT batch_id, is_of_round FROM kept, constant
  WHERE batch_size >= small_batch OR NOT is_of_round
  GROUP BY batch_id, batch_size, is_of_round HAVING count(*) = batch_size
), retry AS (
  -- What is left of the round's batches waits, unless another group's publisher has to mark some of it.
  SELECT CASE WHEN has_row_of_other_group THEN pg_catalog.now() ELSE pg_catalog.now() + retry_after END AS at FROM unsent_rows, constant
), postponed AS (
  UPDATE walpost.to_mark SET due_at = (SELECT at FROM retry) WHERE id = ANY (ARRAY(SELECT batch_id FROM untouched WHERE is_of_round))
), deleted AS (
  -- Step 5: delete all other batches, and store the entries that they keep in new ones.
  DELETE FROM walpost.to_mark WHERE id = ANY (ARRAY(SELECT id FROM batch EXCEPT SELECT batch_id FROM untouched))
), moved AS (
  SELECT kept.*, (row_number() OVER (PARTITION BY is_of_round, may_lack_rows) - 1) / full_batch AS new_batch,
    -- A batch that may lack rows is merged with no other, whose later stored_at would prolong its wait.
    CASE WHEN may_lack_rows THEN batch_id END AS unmerged_batch
  FROM kept, constant
  WHERE (batch_id IN (SELECT pg_catalog.unnest(ARRAY(SELECT batch_id FROM untouched)))) IS NOT TRUE
)
INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids, stored_by, stored_at, due_at)
SELECT {outbox}, {order_column}, {id_column}, count(*), pg_catalog.array_agg(order_text), pg_catalog.array_agg(id_text),
  max(stored_by), max(stored_at), CASE WHEN is_of_round THEN (SELECT at FROM retry) ELSE pg_catalog.now() END
FROM moved GROUP BY is_of_round, unmerged_batch, new_batch
