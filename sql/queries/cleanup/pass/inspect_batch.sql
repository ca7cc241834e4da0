-- Counts the rows of a batch by their verdict, before its DELETE. The counts only size the batch, and spare a DELETE
-- that would find nothing.
--
-- {sort_value}        the column that orders the rows, if the batch ends after a number of rows; otherwise 0
-- {is_event}          whether row o meets key `where` of the configuration; true without that key; never NULL
-- {may_be_unsent}     whether key `unsent` is true or NULL for row o; false without that key
-- {order_text}        the row's order_by as text, or NULL without that column
-- {id_text}           the row's event id as text, or NULL without that column
-- {table}             the outbox table, such as ONLY public.outbox; a partitioned one has no ONLY
-- {batch}             the rows of this batch: a range of o.ctid, or of the column that orders the rows
-- {first_rows}        ORDER BY that column and a LIMIT, if the batch ends after a number of rows; otherwise empty
-- {oid}               the outbox table's OID
-- {keep}              setting cleanup.keep, as an interval
-- {order_by_name}     the name of the column that orders the rows, such as 'seq'
-- {table_name}        the outbox table's name as a literal, for regclass
WITH judged AS MATERIALIZED (
  SELECT {sort_value} AS sort_value,
    CASE
      WHEN NOT {is_event} THEN 'no_event'
      -- ../delete_published.sql keeps these rows. An old one must not count as young, which would end the pass.
      WHEN {may_be_unsent} THEN replace(walpost.verdict(p, o.xmin, {order_text}, {id_text}), 'removable', 'unsent')
      ELSE walpost.verdict(p, o.xmin, {order_text}, {id_text})
    END AS verdict
  FROM (SELECT o.tableoid, o.xmin, o.* FROM {table} AS o WHERE {batch} {first_rows}) AS o
    LEFT JOIN walpost.proof({oid}, {keep}, {order_by_name}) AS p ON p.partition = o.tableoid
)
SELECT count(*) FILTER (WHERE verdict = 'removable') AS removable,
  count(*) FILTER (WHERE verdict = 'not_old_enough') AS not_old_enough,
  count(*) FILTER (WHERE verdict = 'unsent') AS unsent,
  count(*) FILTER (WHERE verdict = 'with_letter') AS with_letter,
  count(*) FILTER (WHERE verdict = 'before_slot') AS before_slot,
  (SELECT j.sort_value::text FROM judged j ORDER BY j.sort_value DESC LIMIT 1) AS last_value,
  {table_name}::pg_catalog.regclass::pg_catalog.oid = {oid} AS is_same_table
FROM judged
