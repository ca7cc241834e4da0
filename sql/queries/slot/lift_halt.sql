-- Lifts the halt, logs who did it, and returns it.
WITH was AS (
  SELECT slot, halted FROM walpost.slot WHERE slot = {slot} AND halted IS NOT NULL FOR UPDATE
), lifted AS (
  UPDATE walpost.slot s SET halted = NULL FROM was WHERE s.slot = was.slot
), logged AS (
  INSERT INTO walpost.audit_log (who, verb, detail) SELECT session_user, 'resume', pg_catalog.to_jsonb(was) FROM was
)
SELECT halted FROM was
