"""The disk and the WAL that an event takes in the outbox of `init --create-table` and in the inbox, by the kind of its uuid."""

from typing import Any

import consumer_memory
import pairs
import report

OLD_ROWS = 1_000_000
# After a checkpoint. Few events in this table change a new index page each, as all events do in a far larger one.
EVENTS = 500
IDS = {"random": "gen_random_uuid()", "version 7": "(lpad(to_hex(n), 12, '0') || '7' || left(md5(n::text), 19))::uuid"}
INSERTS = {
    "outbox": """INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, payload)
        SELECT {id}, 'order', n / 4, 'OrderPlaced', jsonb_build_object('text', repeat('x', {payload} - 12))""",
    "walpost.inbox": """INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at, processed_at, key_hash, scope)
        SELECT 'inventory', {id}, n % 8, n, now(), clock_timestamp(), n, 'order'""",
}


def measure(bench: Any, table: str, event_id: str) -> list[float]:
    """Returns the bytes for an event on disk, with indexes, and in the WAL. Each new event is a transaction."""
    postgres, insert = bench.postgres, INSERTS[table].format(id=event_id, payload=bench.options.payload)
    consumer_memory.configure(bench, pairs.builds(bench)["walpost"], "[[outbox]]\ntable = 'public.outbox'", "--create-table")
    postgres.set(full_page_writes="on", autovacuum="off")
    postgres.sql(f"{insert} FROM generate_series(1, {OLD_ROWS}) n")
    disk = postgres.one(f"SELECT pg_total_relation_size('{table}')")
    postgres.sql("CHECKPOINT")
    before = postgres.one("SELECT pg_current_wal_insert_lsn()::text")
    postgres.sql(f"DO $$ BEGIN FOR n IN {OLD_ROWS + 1}..{OLD_ROWS + EVENTS} LOOP {insert}; COMMIT; END LOOP; END $$")
    return [disk / OLD_ROWS, float(postgres.one(f"SELECT pg_current_wal_insert_lsn() - '{before}'")) / EVENTS]


def run(bench: Any) -> None:
    bench.result["growth"] = {f"{name}, {kind}": measure(bench, name, event_id) for name in INSERTS for kind, event_id in IDS.items()}


def table(result: dict[str, Any]) -> None:
    rows = [[name, *(report.number(value, 0) for value in values)] for name, values in result["growth"].items()]
    report.text_table(["table, uuids", "disk, bytes an event", "WAL, bytes an event"], rows)
