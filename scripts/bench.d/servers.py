"""The servers that scripts/services started: a database, loads, slots; topics."""

import os
import shutil
import time
from pathlib import Path
from urllib.parse import quote, urlencode

import psycopg
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, OffsetSpec
from psycopg.conninfo import conninfo_to_dict, make_conninfo

# What a production server has, as far as it matters here. Loads have no use for the disk's speed.
SETTINGS = {
    "autovacuum": "off",
    "checkpoint_timeout": "1h",
    "jit": "off",
    "logical_decoding_work_mem": "64MB",
    "max_wal_size": "32GB",
    "wal_sender_timeout": "60s",
}


class Postgres:
    """`url` is for the benchmark's own sessions. `parts` and `uri` are for what is measured, and lead through the proxy and TLS."""

    def __init__(self, proxy, round_trip, name="bench", tls=False):
        self.name = name
        self.admin_url = make_conninfo(os.environ["BENCH_SUPERUSER_URL"], sslmode="disable")
        self.url = make_conninfo(self.admin_url, dbname=name)
        self.parts = conninfo_to_dict(self.url)
        self.parts["port"] = str(proxy.route(int(self.parts["port"]), round_trip))
        self.security = {"sslmode": "verify-full", "sslrootcert": os.environ["BENCH_CERTIFICATE"]} if tls else {"sslmode": "disable"}
        if tls:
            self.offer_tls()

    def offer_tls(self) -> None:
        with psycopg.connect(self.admin_url) as connection:
            folder = Path(connection.execute("SHOW data_directory").fetchall()[0][0])
        for name, source in (("server.crt", "BENCH_CERTIFICATE"), ("server.key", "BENCH_KEY")):
            shutil.copy(os.environ[source], folder / name)
            os.chown(folder / name, folder.stat().st_uid, -1)
        self.set(ssl="on")

    def uri(self):
        p = self.parts
        return f"postgres://{p['user']}:{p['password']}@{p['host']}:{p['port']}/{p['dbname']}?{urlencode(self.security, quote_via=quote)}"

    def connect(self):
        return psycopg.connect(self.url, autocommit=True)

    def sql(self, text, *values):
        with self.connect() as connection:
            cursor = connection.execute(text, values or None)
            return cursor.fetchall() if cursor.description else []

    def one(self, text, *values):
        return self.sql(text, *values)[0][0]

    def fresh(self):
        """An empty database, and no slot of an earlier one."""
        with psycopg.connect(self.admin_url, autocommit=True) as connection:
            self.drop_slots(connection)
            connection.execute(f"DROP DATABASE IF EXISTS {self.name} WITH (FORCE)")
            connection.execute(f"CREATE DATABASE {self.name}")
        self.set(**SETTINGS)
        self.sql("CHECKPOINT")

    def drop_slots(self, connection):
        end = time.monotonic() + 30
        while True:
            slots = connection.execute(
                "SELECT slot_name, active_pid FROM pg_replication_slots WHERE database = %s", [self.name]
            ).fetchall()
            for slot, pid in slots:
                if pid is None:
                    connection.execute("SELECT pg_drop_replication_slot(%s)", [slot])
                else:
                    connection.execute("SELECT pg_terminate_backend(%s)", [pid])
            if not slots:
                return
            if time.monotonic() > end:
                raise SystemExit(f"bench: slots are still in use: {slots}")
            time.sleep(0.1)

    def set(self, **settings):
        with psycopg.connect(self.admin_url, autocommit=True) as connection:
            for name, value in settings.items():
                connection.execute(f"ALTER SYSTEM SET {name} = '{value}'")
            connection.execute("SELECT pg_reload_conf()")
        time.sleep(0.2)

    def end(self):
        return self.one("SELECT pg_current_wal_insert_lsn()")

    def reached(self, slot, lsn):
        return self.one("SELECT confirmed_flush_lsn >= %s::pg_lsn FROM pg_replication_slots WHERE slot_name = %s", lsn, slot)

    def wal_since(self, lsn):
        return int(self.one("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", lsn))

    def load(self, rows, per_tx, payload, table="outbox", column="jsonb", change=""):
        """Rows in transactions of `per_tx`, each with a payload of about `payload` bytes that compresses as JSON does, in a column of that type.

        Each of several transactions begins with the statement `change`, in which `n` is its number.
        """
        pieces = max(1, (payload - 60) // 33)
        insert = f"""
            INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', (i %% 50000)::text, 'OrderCreated', {{}}
            FROM generate_series""".replace("%%", "%")
        value = f"""jsonb_build_object('order', i, 'status', 'created', 'items',
              (SELECT jsonb_agg(substr(md5((i * 31 + k)::text), 1, 29)) FROM generate_series(1, {pieces}) k))"""
        insert = insert.format(f"convert_to(({value})::text, 'UTF8')" if column == "bytea" else f"({value})::{column}")
        with self.connect() as connection:
            connection.execute("SET synchronous_commit = off")
            if per_tx >= rows:
                connection.execute(f"{insert}(1, {rows}) i")
            else:
                connection.execute(f"""DO $$ BEGIN FOR n IN 0..{rows // per_tx - 1} LOOP
                    {change} {insert}(n * {per_tx} + 1, (n + 1) * {per_tx}) i; COMMIT; END LOOP; END $$""")
        # On the disk before anything is measured.
        self.sql("CHECKPOINT")

    def load_orders(self, rows: int, payload: int) -> None:
        """An application's backlog: each transaction updates one order, and writes one event."""
        self.sql("CREATE TABLE IF NOT EXISTS orders (id integer PRIMARY KEY, version integer, note text)")
        self.sql("INSERT INTO orders SELECT i, 0, repeat('x', 100) FROM generate_series(0, 9999) i ON CONFLICT DO NOTHING")
        self.load(rows, 1, payload, change="UPDATE orders SET version = version + 1 WHERE id = n % 10000;")


class Kafka:
    """`direct` is for the benchmark's own clients. `brokers` is for what is measured, and leads through the proxy and TLS."""

    def __init__(self, proxy, options):
        self.partitions, self.direct = options.partitions, os.environ["KAFKA_BROKERS"]
        self.folders = [Path(folder) for folder in os.environ["BENCH_KAFKA_FOLDERS"].splitlines()]
        addresses = []
        for folder in self.folders:
            advertised = int((folder / "proxy.port").read_text()) if options.round_trip else 0
            addresses.append(f"127.0.0.1:{proxy.route(int((folder / 'kafka-sasl.port').read_text()), options.round_trip, advertised)}")
        self.brokers = ",".join(addresses)
        self.security = {"security.protocol": "SSL", "ssl.ca.location": os.environ["BENCH_CERTIFICATE"]} if options.tls else {}
        self.admin = AdminClient({"bootstrap.servers": self.direct})

    def make(self, topic, config=None):
        """Every broker gets a replica of each partition."""
        replicas = len(self.folders)
        config = {"min.insync.replicas": str(min(2, replicas))} | (config or {})
        self.admin.create_topics([NewTopic(topic, self.partitions, replicas, config=config)])[topic].result(60)
        # A new topic has no leaders for a moment, which is no publisher's fault.
        end = time.monotonic() + 60
        while True:
            try:
                # Without this, the client keeps a first answer that the topic is unknown.
                self.admin.list_topics(topic, 10)
                self.count(topic)
                break
            except KafkaException as error:
                if time.monotonic() > end:
                    raise SystemExit(f"bench: {topic} is not ready after 60 s: {error}") from error
                time.sleep(0.1)
        time.sleep(1)

    def configure(self, topic: str, name: str, value: str) -> None:
        entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        for change in self.admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[entry])]).values():
            change.result(30)
        # The controller answers before the brokers have applied the change.
        time.sleep(1)

    def ends(self, topic: str) -> list[TopicPartition]:
        """The offset behind the last record of each partition."""
        asked = self.admin.list_offsets({TopicPartition(topic, p): OffsetSpec.latest() for p in range(self.partitions)}, request_timeout=10)
        return [TopicPartition(topic, at.partition, end.result(30).offset) for at, end in asked.items()]

    def count(self, topic):
        """How many records the topic holds, by its offsets."""
        return sum(end.offset for end in self.ends(topic))

    def drop(self, topic):
        self.admin.delete_topics([topic])[topic].result(30)
