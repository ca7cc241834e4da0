-- Shows the held dead letters of a key as waiting behind one that has just failed. Only operators read that column, so the first
-- thousand are enough, and locked ones are left out.
-- $1 id
UPDATE walpost.dead_letter SET held_behind = $1
WHERE held_behind IS DISTINCT FROM $1 AND id IN (
  SELECT d.id FROM walpost.dead_letter f
    JOIN walpost.dead_letter d ON d.slot = f.slot AND pg_catalog.sha256(d.key) = pg_catalog.sha256(f.key) AND d.key = f.key
      AND d.topic = f.topic AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
  WHERE f.id = $1 AND d.status = 'held'
  ORDER BY d.life, d.position_lsn, d.position_ordinal LIMIT 1000
  FOR UPDATE OF d SKIP LOCKED)
