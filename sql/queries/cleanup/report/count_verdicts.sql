-- Counts rows by their verdict, for the report of `walpost cleanup`. The table is read in ranges of about a second.
-- Relation range_rows has the rows of one range, with the columns of count_columns.sql.
--
-- {where_may_change}  whether the table has key `where`, and cleanup.where_is_constant is not set
-- {proof}             the result of proof.sql, or of ../shown/proof.sql
SELECT count(*) FILTER (WHERE verdict = 'removable' AND NOT may_be_unsent) AS removable,
  count(*) FILTER (WHERE verdict = 'with_letter') AS with_letter,
  count(*) FILTER (WHERE verdict = 'not_old_enough' AND NOT may_be_unsent) AS not_old_enough,
  count(*) FILTER (WHERE verdict = 'before_slot') AS before_slot,
  -- ../delete_before_slot.sql would delete these.
  count(*) FILTER (WHERE verdict = 'before_slot' AND walpost.writer(written_by) < published_xid::text::pg_catalog.xid8) AS before_slot_passed,
  count(*) FILTER (WHERE verdict = 'no_event') AS no_event,
  count(*) FILTER (WHERE verdict = 'where_not_constant') AS where_not_constant,
  count(*) FILTER (WHERE may_be_unsent AND verdict IN ('removable', 'not_old_enough')) AS unsent
FROM (
  SELECT
    CASE
      WHEN o.is_event IS NOT TRUE THEN 'no_event'
      WHEN {where_may_change} THEN 'where_not_constant'
      ELSE walpost.verdict(p, o.written_by, o.order_text, o.id_text)
    END AS verdict,
    o.may_be_unsent, o.written_by, p.published_xid
  FROM range_rows AS o LEFT JOIN {proof} AS p ON p.partition = o.partition
  -- Without OFFSET, each count would compute the verdict again.
  OFFSET 0
) AS judged
