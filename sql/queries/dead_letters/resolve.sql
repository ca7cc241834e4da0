-- Closes dead letters that the broker has acknowledged, and deletes the values of their unmapped columns.
-- $1 ids
WITH sent AS (
  UPDATE walpost.dead_letter SET
    status = 'resolved' /* after Resolve */, next_retry_at = NULL, held_behind = NULL, attempts = attempts + 1, former_topic = NULL, former_key = NULL,
    raw = CASE WHEN raw IS NOT NULL AND source_row ? 'unmapped'
      THEN raw - ARRAY(SELECT pg_catalog.jsonb_array_elements_text(source_row -> 'unmapped')) ELSE raw END,
    -- Beside column raw, the payload holds that row's giant values.
    payload = CASE WHEN raw IS NULL OR payload IS NULL
      OR (raw - ARRAY(SELECT pg_catalog.jsonb_array_elements_text(source_row -> 'unmapped'))) @? '$.*.in_payload' THEN payload END,
    source_row = CASE WHEN source_row ?& ARRAY['columns', 'unmapped']
      THEN pg_catalog.jsonb_set(source_row, ARRAY['columns'],
        (source_row -> 'columns') - ARRAY(SELECT pg_catalog.jsonb_array_elements_text(source_row -> 'unmapped')))
      ELSE source_row END
  WHERE id = ANY ($1) AND status = 'replaying' /* allows Resolve */
  RETURNING slot, outbox, event_id, error_class
)
-- Failed resends of these events are closed too, because a later replay would put them behind newer events.
UPDATE walpost.dead_letter
SET status = 'ignored' /* after Ignore */, next_retry_at = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
WHERE id = ANY (ARRAY(
  SELECT r.id FROM sent, LATERAL (
    SELECT id FROM walpost.dead_letter
    -- No index matches the second test, so that of event ids is used.
    WHERE event_id = sent.event_id AND (slot = sent.slot AND error_class = 'resend' AND status IN ('pending', 'dead') /* allows Replay */
      AND (outbox = sent.outbox OR '' IN (outbox, sent.outbox))) IS TRUE
    FOR UPDATE SKIP LOCKED) r
  WHERE sent.error_class IS NOT NULL))
