-- Gives a dead letter the topic and key of the present mapping. Its former ones stay for as long as they order it.
-- $1 id, $2 topic, $3 key, $4 the mapping's fingerprint, or NULL if it cannot follow that, $5 source_row
UPDATE walpost.dead_letter d SET
  topic = $2, key = $3, mapped_by = $4, source_row = $5,
  (former_topic, former_key) = (
    SELECT CASE WHEN stays THEN d.former_topic ELSE d.topic END, CASE WHEN stays THEN d.former_key ELSE d.key END
    FROM (
      SELECT d.former_key IS NOT NULL AND (d.mapped_by IS NULL OR
        \include parts/awaited.sql
        IS NOT NULL) AS stays
      OFFSET 0) s),
  -- Nothing else would release a held row that has lost its key.
  status = CASE WHEN $3 IS NULL AND status = 'held' /* allows Release */ THEN 'replaying' /* after Release */ ELSE status END,
  held_behind = CASE WHEN $3 IS NOT NULL THEN held_behind END
WHERE id = $1
