-- Whether a partition has a dead letter that is due for a retry.
-- $1 consumer, $2 partition, $3 ids to leave out
SELECT EXISTS (SELECT
  {due_dead_letters}
) AS is_due
