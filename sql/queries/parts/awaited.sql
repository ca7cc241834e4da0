-- The id of an earlier open dead letter that d must not pass, although a change of the mapping has given them different keys.
-- They had the same key, and one of them could not be mapped again, so its right key may be that of the other.
coalesce(
  CASE WHEN d.former_key IS NOT NULL THEN (
    SELECT e.id FROM walpost.dead_letter e
    WHERE e.slot = d.slot AND e.mapped_by IS NULL AND e.status IN ('pending', 'replaying', 'held', 'dead') /* open */
      AND pg_catalog.sha256(coalesce(e.former_key, e.key)) = pg_catalog.sha256(coalesce(d.former_key, d.key))
      AND coalesce(e.former_topic, e.topic) = coalesce(d.former_topic, d.topic)
      AND (e.life, e.position_lsn, e.position_ordinal) < (d.life, d.position_lsn, d.position_ordinal)
    ORDER BY e.life, e.position_lsn, e.position_ordinal LIMIT 1) END,
  CASE WHEN d.mapped_by IS NULL THEN (
    SELECT e.id FROM walpost.dead_letter e
    WHERE e.slot = d.slot AND e.former_key IS NOT NULL AND e.status IN ('pending', 'replaying', 'held', 'dead') /* open */
      AND pg_catalog.sha256(e.former_key) = pg_catalog.sha256(coalesce(d.former_key, d.key))
      AND e.former_topic = coalesce(d.former_topic, d.topic)
      AND (e.life, e.position_lsn, e.position_ordinal) < (d.life, d.position_lsn, d.position_ordinal)
    ORDER BY e.life, e.position_lsn, e.position_ordinal LIMIT 1) END)
