-- Counts the unsent events that a slot may lack, and those for which `unsent` is NULL.
--
-- {rows_with_verdict}  see rows_with_verdict.sql
SELECT count(*) FILTER (WHERE verdict = 'before_slot') AS before_slot, count(*) FILTER (WHERE is_undecided) AS undecided
FROM ({rows_with_verdict}) judged
