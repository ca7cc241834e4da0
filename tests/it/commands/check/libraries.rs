//! Every recipe of the manual is run: `check` prints it for a table of that library's shape, and the
//! printed block publishes the table's row.

use super::check;
use crate::harness::Scene;

const RECIPES: &str = include_str!("../../../../docs/examples/libraries.toml");

/// A table, one event in it, and its record. `TOPIC` stands for a topic name of this run.
struct Library {
    name: &'static str,
    table: &'static str,
    columns: &'static str,
    /// Rows after the first are no events.
    rows: &'static [&'static str],
    /// The recipe's topic, where it is not in the row. The test puts `TOPIC` in its place.
    constant_topic: Option<&'static str>,
    key: &'static str,
    headers: &'static [(&'static str, &'static str)],
}

const WATERMILL: &str = r#""offset" bigserial, uuid varchar(36), created_at timestamp DEFAULT now(), payload json, metadata json"#;
const UUID: &str = "00000000-0000-4000-8000-000000000001";
const PAYLOAD: &str = r#"{"id": 7, "aggregateId": "secret"}"#;

const LIBRARIES: [Library; 12] = [
    Library {
        name: "Watermill",
        table: "public.watermill_bills",
        columns: WATERMILL,
        rows: &[r#"(1, 'UUID', now(), 'PAYLOAD', '{"partition": "secret"}')"#],
        constant_topic: Some("bills"),
        key: "secret",
        headers: &[("event_id", UUID), ("_watermill_message_uuid", UUID), ("partition", "secret")],
    },
    Library {
        name: "Watermill's forwarder",
        table: "public.watermill_outgoing",
        columns: WATERMILL,
        rows: &[r#"(1, 'outer', now(), json_build_object('destination_topic', 'TOPIC', 'uuid', 'UUID',
            'payload', encode('PAYLOAD', 'base64'), 'metadata', '{"partition_key": "secret"}'::json), '{}')"#],
        constant_topic: None,
        key: "secret",
        headers: &[("event_id", UUID), ("_watermill_message_uuid", UUID), ("partition_key", "secret")],
    },
    Library {
        name: "Spring Modulith",
        table: "public.event_publication",
        columns: "id uuid PRIMARY KEY, listener_id text, event_type text, serialized_event text, publication_date timestamptz, completion_date timestamptz",
        rows: &["('UUID', 'a.DelegatingEventExternalizer.externalize(java.lang.Object)', 'T', 'PAYLOAD', now(), NULL)",
            "(gen_random_uuid(), 'a.Mailer.on(a.T)', 'T', 'PAYLOAD', now(), NULL)"],
        constant_topic: Some("events"),
        key: "secret",
        headers: &[("event_id", UUID), ("event_type", "T"), ("__TypeId__", "T")],
    },
    Library {
        name: "Namastack Outbox",
        table: "public.outbox_record",
        columns: "id varchar(255) PRIMARY KEY, status varchar(20), record_key varchar(255), record_type varchar(255), payload text,
            created_at timestamptz, completed_at timestamptz, handler_id varchar(1000)",
        rows: &["('UUID', 'NEW', 'secret', 'T', 'PAYLOAD', now(), NULL, 'a.KafkaOutboxHandler#handle(a.T)')",
            "('other', 'NEW', 'secret', 'T', 'PAYLOAD', now(), NULL, 'a.Mailer#handle(a.T)')"],
        constant_topic: Some("outbox-events"),
        key: "secret",
        headers: &[("event_id", UUID), ("event_type", "T"), ("__TypeId__", "T")],
    },
    Library {
        name: "Eventuate Tram",
        table: "public.message",
        columns: "id varchar(1000) PRIMARY KEY, destination text, headers text, payload text, published smallint, creation_time bigint",
        rows: &[r#"('m1', 'TOPIC', '{"PARTITION_ID": "secret"}', 'PAYLOAD', 0, extract(epoch FROM now()) * 1000 - 1)"#],
        constant_topic: None,
        key: "secret",
        headers: &[("event_id", "m1"), ("PARTITION_ID", "secret")],
    },
    Library {
        name: "MassTransit",
        table: r#"public."OutboxMessage""#,
        columns: r#""SequenceNumber" bigserial PRIMARY KEY, "MessageId" uuid, "CorrelationId" uuid, "SentTime" timestamptz, "Headers" text,
            "ContentType" text, "MessageType" text, "Body" text, "DestinationAddress" text"#,
        rows: &["(1, gen_random_uuid(), 'UUID', now(), NULL, 'a/b', 'T', 'PAYLOAD', 'rabbitmq://host:5672/Shop.Events:TOPIC?bind=a:b')"],
        constant_topic: None,
        key: UUID,
        headers: &[("event_type", "T"), ("Content-Type", "a/b")],
    },
    Library {
        name: "CAP",
        table: "public.cap_published",
        columns: r#""Id" bigint PRIMARY KEY, "Name" text, "Content" text, "Retries" int, "Added" timestamp, "StatusName" text"#,
        rows: &[r#"(5, 'TOPIC', '{"Headers": {"cap-msg-id": "5", "cap-kafka-key": "secret"}, "Value": PAYLOAD}', 0, now(), 'Scheduled')"#],
        constant_topic: None,
        key: "secret",
        headers: &[("event_id", "5"), ("cap-msg-id", "5")],
    },
    Library {
        name: "Emmett",
        table: "public.emt_messages",
        columns: "stream_id text, stream_position bigint, global_position bigint, message_kind varchar(1), is_archived boolean, message_id text,
            message_type text, message_schema_version text, message_data jsonb, message_metadata jsonb, created timestamptz",
        rows: &[r#"('secret', 3, 1, 'E', false, 'm1', 'T', '1', 'PAYLOAD', '{"h": "v"}', now())"#, r#"('s', 1, 2, 'C', false, 'm2', 'T', '1', '{}', '{}', now())"#],
        constant_topic: Some("events"),
        key: "secret",
        headers: &[("event_id", "m1"), ("aggregate_version", "3"), ("event_type", "T"), ("h", "v")],
    },
    Library {
        name: "Message DB",
        table: "public.messages",
        columns: "global_position bigserial PRIMARY KEY, position bigint, time timestamp, stream_name text, type text, data jsonb, metadata jsonb, id uuid",
        rows: &["(1, 0, now(), 'TOPIC-secret-1', 'T', 'PAYLOAD', NULL, 'UUID')", "(2, 0, now(), 'TOPIC:position-1', 'T', '{}', NULL, gen_random_uuid())"],
        constant_topic: None,
        key: "TOPIC-secret-1",
        headers: &[("event_id", UUID), ("aggregate_version", "0"), ("event_type", "T")],
    },
    Library {
        name: "pgmq",
        table: "public.q_jobs",
        columns: "msg_id bigserial PRIMARY KEY, read_ct int, enqueued_at timestamptz, vt timestamptz, message jsonb, headers jsonb",
        rows: &[r#"(1, 0, now(), now(), 'PAYLOAD', '{"x-pgmq-group": "secret"}')"#],
        constant_topic: Some("jobs"),
        key: "secret",
        headers: &[("event_id", "1")],
    },
    Library {
        name: "pg-transactional-outbox",
        table: "public.outbox",
        columns: "id uuid PRIMARY KEY, aggregate_type text, aggregate_id text, message_type text, payload jsonb, metadata jsonb, created_at timestamptz,
            started_attempts smallint",
        rows: &[r#"('UUID', 'order', 'secret', 'T', 'PAYLOAD', '{"h": "v"}', now(), 0)"#],
        constant_topic: Some("outbox.event.{aggregate_type}"),
        key: "secret",
        headers: &[("event_id", UUID), ("aggregate_type", "order"), ("event_type", "T"), ("h", "v")],
    },
    Library {
        name: "django-outbox-pattern",
        table: "public.published",
        columns: "id uuid PRIMARY KEY, destination text, body jsonb, added timestamptz, expires_at timestamptz, retry int, headers jsonb",
        rows: &[r#"('UUID', '/exchange/TOPIC/created.v1', 'PAYLOAD', now(), now(), 0, '{"h": "v"}')"#],
        constant_topic: None,
        key: "7",
        headers: &[("event_id", UUID), ("h", "v")],
    },
];

#[test]
fn each_library_is_published_by_the_block_that_check_prints() {
    let lines = RECIPES.lines();
    let names = lines.filter_map(|line| line.strip_prefix("# Library: "));
    assert!(names.eq(LIBRARIES.iter().map(|library| library.name)));
    let scene = Scene::new();
    let has_filters = scene.sql.number("SHOW server_version_num") >= 150_000;
    let libraries = || LIBRARIES.iter().enumerate();
    let topic = |number: usize| scene.topic(&number.to_string());
    let insert = |number, library: &Library| {
        let count = if has_filters { library.rows.len() } else { 1 };
        let rows = library.rows[..count]
            .join(", ")
            .replace("TOPIC", &topic(number));
        let rows = rows.replace("UUID", UUID).replace("PAYLOAD", PAYLOAD);
        scene
            .sql
            .run(&format!("INSERT INTO {} VALUES {rows}", library.table));
    };
    let (role, mut tables) = (scene.server.publisher_name(), String::new());
    for (number, library) in libraries() {
        let Library { table, columns, .. } = library;
        scene.sql.run(&format!(
            "SET ROLE {role}; CREATE TABLE {table} ({columns}); RESET ROLE"
        ));
        insert(number, library);
        tables += &format!("[[outbox]]\ntable = '{table}'\n");
    }
    scene.create_topics((0..LIBRARIES.len()).map(|number| number.to_string()));

    let mut walpost = scene.walpost();
    let found = check(walpost.outbox(tables), 3);
    let mut blocks = String::new();
    for (number, library) in libraries() {
        let mut all = found.iter();
        let one = all.find(|one| one["id"] == "table.columns" && one["subject"] == library.table);
        let fix = one.and_then(|one| one["fix"].as_str()).expect(library.name);
        let (sentence, block) = fix.split_once('\n').expect(fix);
        assert!(
            sentence.contains(&format!("recipe for {}:", library.name)),
            "{fix}"
        );
        assert!(
            block.contains("becomes this record") && !block.contains("secret"),
            "{fix}"
        );
        blocks += &match library.constant_topic {
            Some(name) => block.replace(
                &format!("\ntopic = \"{name}\""),
                &format!("\ntopic = \"{}\"", topic(number)),
            ),
            None => block.to_owned(),
        };
        blocks.push('\n');
    }

    walpost.outbox(blocks).init();
    for (number, library) in libraries() {
        scene.sql.run(&format!("DELETE FROM {}", library.table));
        insert(number, library);
    }
    check(&walpost, 0);
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    assert_eq!(
        scene.sql.number("SELECT count(*) FROM walpost.dead_letter"),
        0
    );
    for (number, library) in libraries() {
        let (name, records) = (library.name, scene.kafka.read(&topic(number)));
        let [record] = &records[..] else {
            panic!("{name}: {records:?}");
        };
        let key = library.key.replace("TOPIC", &topic(number));
        assert_eq!(record.key.as_deref(), Some(key.as_bytes()), "{name}");
        assert_eq!(record.value.as_deref(), Some(PAYLOAD.as_bytes()), "{name}");
        for (header, value) in library.headers {
            assert_eq!(record.header(header), Some(*value), "{name}: {header}");
        }
    }
}
