-- The condition that row o has no open dead letter, and that none without a name could be its own. It fills hole {has_no_letter}.
(o.order_text IN (SELECT pg_catalog.unnest(ARRAY(
    SELECT d.order_by FROM walpost.dead_letter d
    WHERE d.outbox IN ({outbox}, '') AND d.status IN ('pending', 'replaying', 'held', 'dead') AND d.order_by <> '')))
  OR o.id_text IN (SELECT pg_catalog.unnest(ARRAY(
    SELECT d.event_id FROM walpost.dead_letter d
    WHERE d.outbox IN ({outbox}, '') AND d.status IN ('pending', 'replaying', 'held', 'dead') AND d.event_id <> '')))
) IS NOT TRUE
AND (SELECT walpost.nameless_letter({oid})) IS NULL
