-- The shop of scripts/demo --orders. Each event has the whole order, so a projection needs only the newest one.
CREATE TABLE orders (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  article text NOT NULL,
  state text NOT NULL DEFAULT 'Placed',
  version integer NOT NULL DEFAULT 1
);

-- Placing an order schedules a delayed event with this id, and paying cancels that event.
CREATE FUNCTION deadline_id(o orders) RETURNS uuid LANGUAGE sql AS $$ SELECT md5('deadline ' || o.id)::uuid $$;

\if :is_debezium
CREATE FUNCTION announce(o orders) RETURNS void LANGUAGE sql AS $$
  INSERT INTO outboxevent (aggregatetype, aggregateid, type, payload) VALUES ('order', o.id, 'Order' || o.state, to_jsonb(o))
$$;
CREATE FUNCTION set_deadline(o orders) RETURNS void LANGUAGE sql AS $$
  INSERT INTO outbox_delayed (id, aggregatetype, aggregateid, type, payload, due_at)
    VALUES (deadline_id(o), 'order', o.id, 'PaymentOverdue', jsonb_build_object('overdue', o.id), now() + interval '2 s')
$$;
CREATE FUNCTION lift_deadline(o orders) RETURNS void LANGUAGE sql AS $$
  DELETE FROM outbox_delayed WHERE id = deadline_id(o)
$$;
\else
CREATE FUNCTION announce(o orders) RETURNS void LANGUAGE sql AS $$
  INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
    VALUES ('order', o.id, o.version, 'Order' || o.state, to_jsonb(o))
$$;
CREATE FUNCTION set_deadline(o orders) RETURNS void LANGUAGE sql AS $$
  INSERT INTO outbox_delayed (event_id, aggregate_type, aggregate_id, event_type, payload, due_at)
    VALUES (deadline_id(o), 'order', o.id, 'PaymentOverdue', jsonb_build_object('overdue', o.id), now() + interval '2 s')
$$;
CREATE FUNCTION lift_deadline(o orders) RETURNS void LANGUAGE sql AS $$
  DELETE FROM outbox_delayed WHERE event_id = deadline_id(o)
$$;
\endif

-- The payment may have come after the event went out, so the order's state decides.
CREATE FUNCTION public.on_deadline(e walpost.event) RETURNS void LANGUAGE sql AS $$
  UPDATE orders SET state = 'Cancelled', version = version + 1 WHERE id = ((e).payload->>'overdue')::bigint AND state = 'Placed'
  RETURNING announce(orders)
$$;
