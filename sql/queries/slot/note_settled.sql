-- Notes the settled position in the slot's unlogged sequence, which writes no WAL and locks no row. It never lowers the note: a
-- sequence has no transactions, so the statement of a superseded publisher may come late.
SELECT pg_catalog.setval(
  pg_catalog.to_regclass(noted_in),
  greatest({settled_bytes}::bigint, pg_catalog.pg_sequence_last_value(pg_catalog.to_regclass(noted_in))))
FROM walpost.slot
WHERE slot = {slot} AND epoch = {epoch} AND noted_epoch = epoch
