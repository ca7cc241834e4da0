//! Columns are judged by their rows.

use super::{check, fix, message};
use crate::harness::Scene;

#[test]
fn an_unfilled_key_a_future_time_and_unsent_columns_are_named() {
    let scene = Scene::new();
    let (role, table) = (scene.server.publisher_name(), "public.to_send");
    scene.create_topic("order", 1, &[]);
    scene.sql.run(&format!(
        "SET ROLE {role};
         CREATE TABLE {table} (id uuid PRIMARY KEY, partition_key text DEFAULT '', key text, payload text, created_at timestamp(3), due timestamptz);
         INSERT INTO {table} SELECT gen_random_uuid(), '', 'k' || i % 2, 'p', timestamp '2026-01-02 03:04:05' + i * interval '25 ms',
           CASE WHEN i = 1 THEN 'infinity' ELSE now() + interval '1 day' END FROM generate_series(1, 6) i;
         RESET ROLE"
    ));
    let mut walpost = scene.walpost();
    let topic = scene.topic("order");
    let found = check(
        walpost.outbox(format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n"
        )),
        3,
    );
    let (_, block) = fix(&found, "table.columns")
        .split_once('\n')
        .expect("a block");
    for part in ["aggregate_id = \"key\"", "not sent: partition_key, due."] {
        assert!(block.contains(part), "{part} in\n{block}");
    }

    let edited = block.replace("# additional", "key = 'partition_key'\nadditional");
    walpost.outbox(edited + "\n").init();
    let found = check(&walpost, 0);
    for (id, words) in [
        ("table.key", "partition_key, is empty in all 6"),
        ("table.delay", "due of some rows lies in the future"),
        ("table.order_by", "is not unique"),
    ] {
        let message = message(&found, id, table);
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn a_proposal_does_not_contradict_its_rows() {
    let scene = Scene::new();
    let role = scene.server.publisher_name();
    let mut walpost = scene.walpost();
    let pairs = r#"'[{"key": "a", "value": "b"}]'"#;
    for (table, version, headers, lines) in [
        (
            "rising",
            "i / 4",
            pairs,
            ["aggregate_version = \"version\"", "headers = \"headers\""],
        ),
        (
            "falling",
            "i / 2 % 2",
            "'[1]'",
            ["schema_version = \"version\"", "headers = false"],
        ),
        (
            "counting_down",
            "19 - i",
            "NULL",
            ["schema_version = false", "aggregate_version = false"],
        ),
        (
            "constant",
            "1",
            "NULL",
            [
                "aggregate_version = false",
                "aggregate_id = \"message_key\"",
            ],
        ),
    ] {
        scene.sql.run(&format!(
            "SET ROLE {role};
             CREATE TABLE {table} (id bigserial PRIMARY KEY, message_key bytea, version int, headers jsonb, body text);
             INSERT INTO {table} SELECT i, ('k' || i % 2)::bytea, {version}, {headers}, 'b' FROM generate_series(0, 7) i;
             RESET ROLE"
        ));
        let found = check(
            walpost.outbox(format!("[[outbox]]\ntable = '{table}'\n")),
            3,
        );
        let block = fix(&found, "table.columns");
        assert!(lines.iter().all(|line| block.contains(line)), "{block}");
        assert!(!block.contains("cannot be published"), "{block}");
    }
}

#[test]
fn a_topic_column_and_uuids_of_version_7_are_proposed_unless_rows_refute_them() {
    const V7: &str = "('01900000-0000-7000-8000-' || lpad(i::text, 12, '0'))::uuid";
    const V4: &str = "'c0000000-0000-4000-8000-000000000000'";
    let scene = Scene::new();
    let role = scene.server.publisher_name();
    let rows = |table: &str, destination: &str| {
        format!(
            "INSERT INTO {table} SELECT {V7}, 'a', '{destination}', 'b', now() FROM generate_series(1, 1100) i"
        )
    };
    // The random uuid lies behind the rows that are sampled first.
    scene.sql.run(&format!(
        "SET ROLE {role};
         CREATE TABLE fit (id uuid PRIMARY KEY, aggregate_type text, destination text, body text, created_at timestamptz);
         CREATE TABLE unfit (LIKE fit INCLUDING ALL); CREATE TABLE empty (LIKE fit INCLUDING ALL);
         CREATE FUNCTION public.uuid_generate_v7() RETURNS uuid LANGUAGE sql AS 'SELECT NULL::uuid';
         ALTER TABLE empty ALTER id SET DEFAULT public.uuid_generate_v7();
         {}; {}; INSERT INTO unfit VALUES ({V4}, 'a', 'https://a/b', 'b', now());
         RESET ROLE",
        rows("fit", "parcels"),
        rows("unfit", "https://a/b"),
    ));
    let mut walpost = scene.walpost();
    let found = check(
        walpost.outbox(
            "[[outbox]]\ntable = 'fit'\n[[outbox]]\ntable = 'unfit'\n[[outbox]]\ntable = 'empty'\ntopic = 'outbox.event.{aggregate_type}'\n",
        ),
        3,
    );
    let blocks = found.iter().filter(|one| one["id"] == "table.columns");
    let blocks: Vec<_> = blocks.filter_map(|one| one["fix"].as_str()).collect();
    let expected = [
        "\ntopic = \"{destination}\"  # guessed\norder_by = \"id\"  # guessed\n",
        "\ntopic = \"outbox.event.{aggregate_type}\"  # guessed\norder_by = \"created_at\"  # guessed\n",
        "\ntopic = \"outbox.event.{aggregate_type}\"\norder_by = \"id\"  # guessed\n",
    ];
    assert_eq!(blocks.len(), expected.len(), "{found:#?}");
    for (block, lines) in blocks.iter().zip(expected) {
        assert!(block.contains(lines), "{lines} in\n{block}");
    }
    assert!(blocks[2].contains("# no row was read"), "{}", blocks[2]);
}

#[test]
fn a_mostly_empty_topic_column_and_uuids_that_are_random_within_a_millisecond_are_not_proposed() {
    let scene = Scene::new();
    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        "SET ROLE {role};
         CREATE TABLE sent (id uuid PRIMARY KEY, aggregate_type text, aggregate_id text, topic text, body text, created_at timestamptz);
         INSERT INTO sent SELECT ('01900000-0000-7000-8000-' || lpad((9 - i)::text, 12, '0'))::uuid, 'a', 'k',
           CASE WHEN i = 1 THEN 'parcels' END, 'b', now() + i * interval '1 microsecond' FROM generate_series(1, 6) i;
         RESET ROLE"
    ));
    let mut walpost = scene.walpost();
    let found = check(walpost.outbox("[[outbox]]\ntable = 'sent'\n"), 3);
    let block = fix(&found, "table.columns");
    for line in [
        "topic = \"outbox.event.{aggregate_type}\"",
        "order_by = \"created_at\"",
    ] {
        assert!(block.contains(line), "{line} in\n{block}");
    }
}

#[test]
fn an_unused_topic_column_and_the_numbers_of_large_objects_are_named() {
    let scene = Scene::new();
    scene.create_table("text");
    // The publisher's role may not read the objects. The keys are those of objects too, by chance.
    scene.sql.run(
        "ALTER TABLE outbox ADD topic text; SELECT lo_create(i) FROM generate_series(1, 6) i;
         INSERT INTO outbox (aggregate_type, aggregate_id, event_type, topic, payload)
         SELECT 'a', i, 'T', 'parcels', lo_from_bytea(0, '{}') FROM generate_series(1, 6) i",
    );
    let mut walpost = scene.walpost();
    let found = check(walpost.outbox("[[outbox]]\ntable = 'outbox'\n"), 3);
    let objects = found
        .iter()
        .filter(|one| one["id"] == "table.large_objects");
    assert_eq!(objects.count(), 1, "{found:#?}");
    let message = message(&found, "table.large_objects", "public.outbox");
    assert!(
        message.contains("column payload") && message.contains("6 of its 6"),
        "{message}"
    );
    let fix = fix(&found, "table.topic");
    assert!(fix.starts_with("set `topic = \"{topic}\"`"), "{fix}");
    scene
        .sql
        .run("UPDATE outbox SET topic = 'https://a/b' WHERE seq > 2");
    let found = check(&walpost, 3);
    assert!(
        found.iter().all(|one| one["id"] != "table.topic"),
        "{found:#?}"
    );
}

#[test]
fn columns_of_zeros_are_proposed_neither_as_the_id_nor_as_the_key() {
    const ZEROS: &str = "uuid DEFAULT '00000000-0000-0000-0000-000000000000'";
    let scene = Scene::new();
    let role = scene.server.publisher_name();
    let mut walpost = scene.walpost();
    for (table, event_id, aggregate_id, key) in [
        ("a", "eventid", "aggregateid", "\naggregate_id = \"key\""),
        ("b", "event_id", "aggregate_id", "\nkey = \"key\""),
    ] {
        scene.sql.run(&format!(
            "SET ROLE {role};
             CREATE TABLE {table} (id uuid PRIMARY KEY, key text, payload jsonb, {event_id} {ZEROS}, {aggregate_id} {ZEROS});
             INSERT INTO {table} SELECT gen_random_uuid(), i, '1', gen_random_uuid(), gen_random_uuid() FROM generate_series(1, 2) i;
             INSERT INTO {table} SELECT gen_random_uuid(), i, '1' FROM generate_series(1, 2) i;
             RESET ROLE"
        ));
        let found = check(
            walpost.outbox(format!("[[outbox]]\ntable = '{table}'\n")),
            3,
        );
        let block = fix(&found, "table.columns");
        assert!(
            block.contains("event_id = \"id\"") && block.contains(key),
            "{block}"
        );
    }
}

#[test]
fn a_trace_context_that_is_not_passed_on_is_named_with_the_line_that_passes_it() {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    const MAPPED: &str = "tracing_column = 'tracingspancontext'";
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene
        .sql
        .run("ALTER TABLE outbox ADD tracingspancontext text");
    let topic = scene.topic("order");
    let outbox = |line: &str| format!("[[outbox]]\ntable = 'outbox'\ntopic = '{topic}'\n{line}\n");
    for (line, context) in [
        ("", format!("'#date\ntraceparent={PARENT}'")),
        (MAPPED, format!("'{PARENT}'")),
        (MAPPED, format!("'{{\"traceparent\": \"{PARENT}\"}}'")),
    ] {
        scene.sql.run("DELETE FROM outbox");
        scene.insert_row(&[("tracingspancontext", &context)]);
        let found = check(walpost.outbox(outbox(line)), 0);
        let advised = fix(&found, "table.tracing")
            .split('`')
            .nth(1)
            .expect("a line");
        let found = check(walpost.outbox(outbox(advised)), 0);
        assert!(
            found.iter().all(|one| one["id"] != "table.tracing"),
            "{advised}"
        );
        let preview = walpost.command(&["preview", "--from-table"]);
        preview.expect(0, &["\"traceparent\"", &format!("\"{PARENT}\"")]);
    }
}

#[cfg(feature = "opentelemetry")]
#[test]
fn a_tracing_variable_that_cannot_be_used_is_a_warning_of_check_and_run() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let variable = "OTEL_EXPORTER_OTLP_PROTOCOL";
    walpost.environment("WALPOST_TRACING__ENABLED", "true");
    let found = check(walpost.environment(variable, "grpc"), 0);
    let mut run = scene.started(&walpost);
    run.wait_says(message(&found, "config.tracing", variable), 60);
}
