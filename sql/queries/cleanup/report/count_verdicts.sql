-- Counts rows by their verdict, for the report of `walpost cleanup`. The table is read in ranges of about a second.
-- Relation range_rows has the rows of one range, with the columns of count_columns.sql.
--
-- {is_table_updated}  the result of updates/is_table_updated.sql; false without `where`, or with cleanup.where_is_constant
-- {oid}               the outbox table's OID
-- {keep}              setting cleanup.keep, as an interval
-- {order_by_name}     the name of the column that orders the rows, such as 'seq'
SELECT count(*) FILTER (WHERE verdict = 'removable') AS removable,
  count(*) FILTER (WHERE verdict = 'with_letter') AS with_letter,
  count(*) FILTER (WHERE verdict = 'not_old_enough') AS not_old_enough,
  count(*) FILTER (WHERE verdict = 'before_slot') AS before_slot,
  -- ../delete_before_slot.sql would delete these.
  count(*) FILTER (WHERE verdict = 'before_slot' AND walpost.writer(written_by) < published_xid::text::pg_catalog.xid8) AS before_slot_passed,
  count(*) FILTER (WHERE verdict = 'no_event') AS no_event
FROM (
  SELECT
    CASE
      WHEN o.is_event IS NOT TRUE THEN 'no_event'
      -- ../delete_published.sql keeps these rows, so they count as waiting.
      WHEN o.may_be_unsent OR {is_table_updated}
        THEN replace(walpost.verdict(p, o.written_by, o.order_text, o.id_text), 'removable', 'not_old_enough')
      ELSE walpost.verdict(p, o.written_by, o.order_text, o.id_text)
    END AS verdict,
    o.written_by, p.published_xid
  FROM range_rows AS o LEFT JOIN walpost.proof({oid}, {keep}, {order_by_name}) AS p ON p.partition = o.partition
  -- Without OFFSET, each count would compute the verdict again.
  OFFSET 0
) AS judged
