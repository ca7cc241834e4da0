-- Whether a partition has a dead letter that is due for a retry.
-- $1 consumer, $2 partition, $3 ids to leave out
SELECT EXISTS (SELECT
  \include parts/due_dead_letters.sql
) AS is_due
