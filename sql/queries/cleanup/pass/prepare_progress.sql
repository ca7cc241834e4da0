-- Creates the table's row in walpost.cleanup. If the rows are now ordered by another column, it forgets the stored
-- values of the former one. A row that names no column keeps removed_to.
--
-- {outbox}         the table's name in schema walpost, such as 'public.outbox'
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
INSERT INTO walpost.cleanup AS c (outbox, order_by) VALUES ({outbox}, {order_by_name})
ON CONFLICT (outbox) DO UPDATE
  SET order_by = excluded.order_by, low = NULL, removed_to = CASE WHEN c.order_by IS NULL THEN c.removed_to END
  WHERE c.order_by IS DISTINCT FROM excluded.order_by
