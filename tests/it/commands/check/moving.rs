//! What a move from a polling relay would change.

use serde_json::Value;

use super::{check, finds, fix, message, told, wrong};
use crate::harness::Scene;

fn of<'a>(found: &'a [Value], id: &str, table: &str) -> Option<&'a Value> {
    let subject = format!("public.{table}");
    found
        .iter()
        .find(|one| one["id"] == id && one["subject"] == subject.as_str())
}

#[test]
fn inserts_that_contradict_the_order_of_their_rows_are_named() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.sql.run(
        "ALTER TABLE outbox ALTER seq DROP IDENTITY; ALTER TABLE outbox ADD sent_at timestamptz",
    );
    let transaction = |rows: &[(&str, &str, &str)]| {
        let insert = |(key, seq, version): &(&str, &str, &str)| {
            scene.row(&[
                ("aggregate_id", key),
                ("seq", seq),
                ("aggregate_version", version),
            ])
        };
        scene
            .sql
            .run(&Vec::from_iter(rows.iter().map(insert)).join("; "));
    };
    let late = || {
        let found = check(&walpost, 0);
        of(&found, "table.insert_order", "outbox").map(|one| one["message"].to_string())
    };
    // Other keys, other transactions, equal versions and the order of a relay's updates prove nothing.
    transaction(&[("'a'", "3", "2"), ("'b'", "2", "1"), ("'a'", "4", "2")]);
    transaction(&[("'a'", "1", "1")]);
    transaction(&[("'c'", "5", "1"), ("'c'", "6", "2")]);
    scene.sql.run("UPDATE outbox SET sent_at = now() WHERE seq = 6; UPDATE outbox SET sent_at = now() WHERE seq = 5");
    assert_eq!(late(), None);
    transaction(&[
        ("'d'", "7", "NULL"),
        ("'d'", "9", "NULL"),
        ("'d'", "8", "NULL"),
    ]);
    assert!(late().is_some_and(|it| it.contains("1 sampled row,") && it.contains("higher seq")));
    transaction(&[("'e'", "10", "2"), ("'e'", "11", "1")]);
    assert!(late().is_some_and(|it| it.contains("higher aggregate_version")));
}

#[test]
fn a_sequence_shows_the_order_of_the_rows_of_one_insert() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let late_after = |key: &str, versions: &str| {
        scene.sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
             SELECT 'order', '{key}', unnest(ARRAY[{versions}]), 'T', '{{}}'"
        ));
        let found = check(&walpost, 0);
        of(&found, "table.insert_order", "outbox").map(|one| one["message"].to_string())
    };
    assert_eq!(late_after("a", "1, 2, 2, 3"), None);
    let late = late_after("b", "1, 3, 2").expect("a warning");
    assert!(late.contains("1 sampled row,") && late.contains("higher aggregate_version"));
    // Numbers that the application has chosen say nothing of the order within a statement.
    scene.sql.run("ALTER TABLE outbox ALTER seq DROP IDENTITY");
    assert!(of(&check(&walpost, 0), "table.insert_order", "outbox").is_none());
}

#[test]
fn json_that_is_encoded_twice_is_named() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    for text in ["'42'", "'{not JSON'"] {
        scene.insert_row(&[("payload", &format!("to_jsonb({text}::text)"))]);
    }
    assert_eq!(wrong(&check(&walpost, 0)), told(&[]));
    scene.insert_row(&[("payload", r#"to_jsonb('{"cents": 5}'::text)"#)]);
    let words = "column payload is encoded twice in 1 of 3";
    finds(
        &walpost,
        "table.quoted_json",
        "warn",
        words,
        "::text::jsonb",
    );
}

#[test]
fn a_missing_topic_names_the_one_in_another_letter_case() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert_row(&[("aggregate_type", "'Order'")]);
    let found = check(&walpost, 3);
    let message = message(&found, "kafka.topic_case", &scene.topic("Order"));
    assert!(message.contains(&scene.topic("order")), "{message}");
}

#[test]
fn headers_in_json_and_a_time_in_milliseconds_are_proposed() {
    let scene = Scene::new();
    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        r#"SET ROLE {role};
           CREATE TABLE millis (id serial PRIMARY KEY, headers_json text, payload_json text, created_by bigint, created_at bigint);
           CREATE TABLE seconds (LIKE millis);
           INSERT INTO millis VALUES (1, '{{"a": "b"}}', '{{}}', 7, 1700000000000);
           INSERT INTO seconds VALUES (1, '{{"a": "b"}}', '{{}}', 7, 1700000000);
           RESET ROLE"#
    ));
    let mut walpost = scene.walpost();
    for (table, time) in [("millis", "\"created_at\""), ("seconds", "false")] {
        let found = check(
            walpost.outbox(format!("[[outbox]]\ntable = '{table}'\n")),
            3,
        );
        let block = fix(&found, "table.columns");
        let time = format!("occurred_at = {time}");
        let lines = [
            "headers = \"headers_json\"",
            "payload = \"payload_json\"",
            &time,
        ];
        assert!(lines.iter().all(|line| block.contains(line)), "{block}");
    }
}
