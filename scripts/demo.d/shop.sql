-- The shop of scripts/demo --orders. Each event has the whole order, so a projection needs only the newest one.
CREATE TABLE orders (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  article text NOT NULL,
  state text NOT NULL DEFAULT 'Placed',
  version integer NOT NULL DEFAULT 1
);

\if :is_debezium
CREATE FUNCTION announce(o orders) RETURNS void LANGUAGE sql AS $$
  INSERT INTO outboxevent (aggregatetype, aggregateid, type, payload) VALUES ('order', o.id, 'Order' || o.state, to_jsonb(o))
$$;
\else
CREATE FUNCTION announce(o orders) RETURNS void LANGUAGE sql AS $$
  INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
    VALUES ('order', o.id, o.version, 'Order' || o.state, to_jsonb(o))
$$;
\endif
