-- Deletes the rows of one batch that were published at least `keep` ago. This is the only DELETE that the publisher
-- runs on an outbox table.
--
-- The statement proves for each row that it may go, and relies on no earlier statement. README.md explains the proof.
--
-- {table}             the outbox table, such as ONLY public.outbox; a partitioned one has no ONLY
-- {oid}               the outbox table's OID
-- {keep}              setting cleanup.keep, as an interval
-- {order_by_name}     the name of the column that orders the rows, such as 'seq'
-- {table_name}        the outbox table's name as a literal, for regclass
-- {batch}             the rows of this batch: a range of o.ctid, or of the column that orders the rows
-- {is_event}          whether row o meets key `where` of the configuration; true without that key; never NULL
-- {may_be_unsent}     whether key `unsent` is true or NULL for row o; false without that key
-- {where_may_change}  whether the table has key `where`, and cleanup.where_is_constant is not set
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
      -- A row that meets `where` only since an UPDATE was never published, and nothing shows which row that is.
      WHEN {where_may_change} THEN 'where_not_constant'
      -- The first backfill skips the rows that are marked as sent, so a row that is unsent again may never have been published.
      WHEN {may_be_unsent} THEN 'unsent'
      -- 'removable': every slot had confirmed the row `keep` ago, it has no open dead letter, and it is not from before the slot.
      ELSE walpost.verdict(p, o.xmin, {order_text}, {id_text})
    END = 'removable'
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
