-- Returns the events that may be unsent, each with clean-up's verdict as if the slots had passed it long ago. That leaves
-- 'before_slot' for a row that a slot may lack. It fills hole {rows_with_verdict}.
SELECT o.order_value, o.order_text, o.id_text, o.is_undecided,
  walpost.verdict(p, o.written_by, nullif(o.order_text, ''), nullif(o.id_text, '')) AS verdict
FROM (
  SELECT tableoid AS partition, xmin AS written_by, {order_by} AS order_value, {order_text} AS order_text, {id_text} AS id_text,
    ({unsent}) IS NULL AS is_undecided
  FROM {table} WHERE ({unsent}) IS NOT FALSE AND {is_event}
) o
LEFT JOIN pg_catalog.unnest(ARRAY(
  SELECT pg_catalog.jsonb_populate_record(bounds,
    pg_catalog.jsonb_build_object('published_xid', 9223372036854775807, 'old_xid', 9223372036854775807))
  FROM walpost.proof({oid}, interval '0', {order_column}) AS bounds
)) p ON p.partition = o.partition
