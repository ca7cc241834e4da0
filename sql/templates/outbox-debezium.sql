-- The outbox table of Debezium's outbox event router: the application inserts each event in the transaction that makes the change.
CREATE TABLE {table} (
  id uuid PRIMARY KEY DEFAULT {event_id},
  -- Selects the topic.
  aggregatetype character varying(255) NOT NULL,
  -- The record's key: events of one aggregate arrive in commit order.
  aggregateid character varying(255),
  type character varying(255) NOT NULL,
  -- The record's value, as PostgreSQL prints it; may also be json, text or bytea. NULL is a tombstone.
  payload jsonb,
  -- Tells the order of the events when they are read from the table: `order_by = "seq"`.
  seq bigint GENERATED ALWAYS AS IDENTITY UNIQUE
);
