-- Records that a publisher, and no operator, is creating the slot again.
-- recoveries: the last ones, with this one first; is_retry: an earlier attempt has written to the audit log
WITH logged AS (
  INSERT INTO walpost.audit_log (verb, detail)
  SELECT 'auto-recover', pg_catalog.jsonb_build_object('slot', {slot}::text, 'cause', {recoveries}::jsonb -> 0 -> 'cause')
  WHERE NOT {is_retry}::boolean
)
INSERT INTO walpost.timeline (slot, timeline, auto_recoveries)
VALUES ({slot},
  \include parts/timeline.sql
  , {recoveries})
ON CONFLICT (slot) DO UPDATE SET auto_recoveries = excluded.auto_recoveries
