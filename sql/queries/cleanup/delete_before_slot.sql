-- Deletes the rows of one batch that may be older than the slot, and that walpost may therefore never have published.
-- Only `walpost cleanup --before-slot` runs it, after the operator has confirmed their number. With key `unsent`, that
-- command refuses while one of these rows is unsent. `keep` does not protect them.
--
-- {table}             the outbox table, such as ONLY public.outbox; a partitioned one has no ONLY
-- {oid}               the outbox table's OID
-- {keep}              setting cleanup.keep, as an interval
-- {order_by_name}     the name of the column that orders the rows, such as 'seq'
-- {table_name}        the outbox table's name as a literal, for regclass
-- {batch}             the rows of this batch: a range of o.ctid, or of the column that orders the rows
-- {is_event}          whether row o meets key `where` of the configuration; true without that key; never NULL
-- {where_may_change}  whether the table has key `where`, and cleanup.where_is_constant is not set
-- {shown_proof}       the proof by which the rows were counted for the operator; see shown/proof.sql
-- {order_text}        the row's order_by as text, or NULL without that column
-- {id_text}           the row's event id as text, or NULL without that column
-- {set_trigger_path}  always true; sets search_path for the table's triggers (see role_search_path.sql)
-- {order_number}      the row's order_by as a bigint, or NULL if it is no integer
-- {outbox}            the table's name in schema walpost, such as 'public.outbox'
WITH deleted AS (
  -- shared: start of a delete
  DELETE FROM {table} AS o
  USING walpost.proof({oid}, {keep}, {order_by_name}) AS p
  -- The proof is for one OID. If another table has taken the name, nothing is deleted.
  WHERE {table_name}::pg_catalog.regclass::pg_catalog.oid = {oid}
    AND {batch}
    -- The proof has one row for each partition. A row without a proof stays.
    AND p.partition = o.tableoid
    -- end
    AND CASE
      -- walpost never publishes such a row.
      WHEN NOT {is_event} THEN 'no_event'
      WHEN {where_may_change} THEN 'where_not_constant'
      -- 'before_slot': the row may precede the slot or its partition's attachment, and it has no open dead letter.
      ELSE walpost.verdict(p, o.xmin, {order_text}, {id_text})
    END = 'before_slot'
    -- Every slot has passed the row's transaction. Until then the stream or a backfill may still publish the row.
    AND walpost.writer(o.xmin) < p.published_xid::text::pg_catalog.xid8
    -- The row was among those that the operator has confirmed.
    AND EXISTS (
      SELECT FROM {shown_proof} AS shown
      WHERE shown.partition = o.tableoid AND (shown.since_xid, shown.above) IS NOT DISTINCT FROM (p.since_xid, p.above)
        AND walpost.writer(o.xmin) < shown.published_xid::text::pg_catalog.xid8
        AND walpost.verdict(shown, o.xmin, {order_text}, {id_text}) = 'before_slot'
        -- The verdict would overlook a dead letter that was closed since.
        AND (shown.letter_keys ?| ARRAY[{order_text}, {id_text}]::text[]) IS NOT TRUE)
    -- shared: end of a delete
    AND {set_trigger_path}
  RETURNING {order_number} AS number
), recorded AS (
  -- `recover` and `audit` tell from this record that clean-up has removed rows, and up to which number.
  UPDATE walpost.cleanup SET last_at = pg_catalog.now(), removed_rows = removed_rows + (SELECT count(*) FROM deleted),
    removed_to = greatest(removed_to, (SELECT max(number) FROM deleted))
  WHERE outbox = {outbox} AND EXISTS (SELECT FROM deleted)
)
SELECT count(*) AS deleted_rows, {table_name}::pg_catalog.regclass::pg_catalog.oid = {oid} AS is_same_table FROM deleted
-- end
