-- Lists the open dead letters of a table whose rows a relay sends, or has sent. It lists none while another slot has the table.
-- {table}, {oid}, {outbox}  the table: as SQL, its OID, and its name in dead letters
-- {slot}                    the slot that is uninstalled
-- {order_text}, {id_text}   a row's order_by and event id, as a dead letter has them
-- {may_be_unsent}           whether key `unsent` is true or NULL for a row
WITH open_letter AS MATERIALIZED (
  SELECT d.id, d.slot, d.order_by, d.event_id, pg_catalog.age(d.xmin) AS age FROM walpost.dead_letter d
  WHERE d.outbox IN ({outbox}, '') AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
    AND NOT EXISTS (SELECT FROM walpost.horizon({oid}) h JOIN walpost.slot s ON s.slot = h.slot WHERE s.slot <> {slot})
), outbox_row AS NOT MATERIALIZED (
  SELECT {order_text}::text AS order_by, {id_text}::text AS event_id, {may_be_unsent} AS may_be_unsent, pg_catalog.age(xmin) AS age FROM {table}
), pair AS (
  SELECT d.id, d.slot, o.may_be_unsent, o.age < d.age AS is_changed_since FROM open_letter d JOIN outbox_row o ON o.order_by = d.order_by
  WHERE coalesce(o.event_id = d.event_id, true)
  UNION ALL
  -- A resend has only an event id.
  SELECT d.id, d.slot, o.may_be_unsent, o.age < d.age FROM open_letter d JOIN outbox_row o ON o.event_id = d.event_id
  WHERE d.order_by IS NULL
)
-- No relay sends a row that was already marked when its dead letter was written, such as one that was inserted as sent.
SELECT DISTINCT id, slot FROM pair WHERE may_be_unsent OR is_changed_since
