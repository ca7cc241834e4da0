-- Moves a round's batches to the end of the queue. They stay due, but the table's other publishers take other ones first.
--
-- {batches}  their ids, as an array
UPDATE walpost.to_mark SET due_at = pg_catalog.now()
WHERE id = ANY (ARRAY(SELECT id FROM walpost.to_mark WHERE id = ANY ({batches}) FOR UPDATE SKIP LOCKED))
