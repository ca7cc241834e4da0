//! `walpost shadow`: each difference from a connector's records is found by its class, and nothing is written.
//! A second walpost plays the connector.

use std::{fs, time::Duration};

use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    commands::from_slot::{advance, create_slot},
    consume::producer,
    harness::{Scene, Walpost, always, block_on, kafka_server::Breakable, until},
};

/// The numbers of a report that are not 0.
fn counts(report: &Value) -> Value {
    let differences = report["differences"].as_object().expect("differences");
    assert_eq!(differences.len(), 8);
    let others = ["events", "same", "json_equal", "extra"].map(|name| (name, &report[name]));
    let all = differences.iter().map(|(name, n)| (name.as_str(), n));
    let all = all.chain(others).filter(|(_, n)| **n != 0);
    all.map(|(name, n)| (name, n.clone())).collect()
}

fn shadow(walpost: &Walpost, slot: &str, flags: &str, code: i32) -> Value {
    let line = format!("shadow --slot {slot} --json {flags}");
    let arguments: Vec<_> = line.split_whitespace().collect();
    walpost.command(&arguments).expect(code, &[]).json()
}

fn copies(scene: &Scene) -> i64 {
    scene.sql.number(
        "SELECT count(*) FROM pg_replication_slots WHERE temporary AND database = current_database()",
    )
}

/// A connector that has published what `write` wrote, and a slot that stands before it.
fn published(partitions: i32, write: impl FnOnce(&Scene)) -> (Scene, String) {
    let scene = Scene::new();
    let connector = scene.ready(partitions);
    scene.insert("before", 2);
    let slot = format!("{}_old", scene.tag);
    create_slot(&scene, &slot, "test_decoding");
    write(&scene);
    let mut run = scene.started(&connector);
    scene.wait_confirmed(120);
    run.stop(0);
    (scene, slot)
}

#[test]
fn a_running_connector_is_compared_and_nothing_stays_of_it() {
    let scene = Scene::new();
    let walpost = scene.ready(3);
    let _connector = scene.started(&walpost);
    let start = |flags: &[&str]| {
        let run = walpost.spawn(&[&["shadow", "--json"], flags].concat());
        until("the copy is there", 60, || {
            (copies(&scene) == 1).then_some(())
        });
        run
    };
    let is_gone = || {
        until("the copy is gone", 60, || {
            (copies(&scene) == 0).then_some(())
        })
    };
    let mut run = start(&["--limit", "6"]);
    run.wait_says("comparing", 60);
    for key in ["a", "b", "c"] {
        scene.insert(key, 2);
    }
    assert_eq!(run.wait(60), Some(0), "{}", run.log());
    let report: Value = serde_json::from_str(&run.out()).expect("JSON");
    assert_eq!(counts(&report), json!({"events": 6, "same": 6}));
    assert_eq!(scene.records().len(), 6);
    is_gone();

    let mut run = start(&[]);
    run.signal(Signal::INT);
    run.expect_end(6, &["interrupted"], 60);
    is_gone();
    start(&[]).kill();
    is_gone();
}

#[test]
fn the_copy_outlives_a_wait_for_kafka() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let walpost = scene.ready(1);
    let _connector = scene.started(&walpost);
    scene.publisher_setting("wal_sender_timeout", "'4s'");
    let mut run = walpost.spawn(&["shadow", "--json", "--limit", "2"]);
    run.wait_says("comparing", 60);
    way.proxy().delay(600_000);
    // It asks for the topic of its first event.
    scene.insert("a", 1);
    always("the copy stays", 6, || copies(&scene) == 1);
    way.proxy().forward();
    scene.insert("a", 1);
    assert_eq!(run.wait(60), Some(0), "{}", run.log());
    let report: Value = serde_json::from_str(&run.out()).expect("JSON");
    assert_eq!(counts(&report), json!({"events": 2, "same": 2}));
}

#[test]
fn a_wrong_configuration_is_found_by_class() {
    let (scene, slot) = published(3, |scene| {
        for key in ["a", "b", "c", "d", "e", "f"] {
            scene.insert(key, 1);
        }
    });
    let before = scene.slot_named(&slot).expect("the slot").confirmed;
    let with = |key: &str, value: &str, flags: &str| {
        let mut walpost = scene.walpost();
        walpost.environment(key, value);
        shadow(&walpost, &slot, &format!("--limit 6 {flags}"), 3)
    };
    let report = with("WALPOST_OUTBOX__0__KEY", "event_type", "--examples 2");
    assert_eq!(counts(&report), json!({"events": 6, "key": 6}));
    let examples = report["examples"].as_array().expect("examples");
    assert_eq!((examples.len(), &examples[0]["walpost"]), (2, &json!("T")));

    let report = with("WALPOST_KAFKA__PROPERTIES__PARTITIONER", "fnv1a", "");
    let moved = report["differences"]["partition"]
        .as_u64()
        .expect("a count");
    assert_eq!(report["same"], 6 - moved);

    let wrong = scene.topic("orders");
    let mut walpost = scene.walpost();
    walpost.set("outbox.topic", wrong.as_str());
    walpost.environment(
        "WALPOST_KAFKA__PROPERTIES__ALLOW_AUTO_CREATE_TOPICS",
        "true",
    );
    let report = shadow(&walpost, &slot, "--limit 6 --settle 100ms", 3);
    assert_eq!(counts(&report), json!({"events": 6, "missing": 6}));
    assert!(!scene.kafka.exists(&wrong));
    assert_eq!(scene.slot_named(&slot).expect("the slot").confirmed, before);
}

#[test]
fn records_as_debezium_writes_them_are_judged_one_by_one() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let (name, topic) = (&scene.tag, scene.topic("order"));
    scene.sql.run(
        "CREATE TABLE outbox (id int PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb)",
    );
    let insert = |ids: &str| {
        scene.sql.run(&format!(
            "INSERT INTO outbox SELECT n, 'order', 'k', 'T', jsonb_build_object('n', n) FROM generate_series({ids}) n"
        ));
    };
    let mut walpost = scene.walpost();
    walpost
        .set("outbox.preset", "debezium")
        .set("outbox.topic", topic.as_str());
    walpost.command(&["shadow"]).expect(4, &["does not exist"]);
    create_slot(&scene, name, "pgoutput");
    insert("0, 0");
    walpost
        .command(&["shadow"])
        .expect(4, &["CREATE PUBLICATION"]);
    scene
        .sql
        .run(&format!("CREATE PUBLICATION {name} FOR ALL TABLES"));
    walpost
        .command(&["shadow"])
        .expect(4, &["older than publication", "wait"]);
    advance(&scene, name);

    insert("1, 7");
    let producer = producer(&scene);
    let send = |id: &str, value: &str, more: &str| {
        let header = |key, value| Header {
            key,
            value: Some(value),
        };
        let headers = OwnedHeaders::new()
            .insert(header(more, "x"))
            .insert(header("id", id));
        let record = FutureRecord::to(&topic).key("k").payload(value);
        let sent = producer.send(record.headers(headers), Duration::from_secs(60));
        block_on(sent).expect("an acknowledgement");
    };
    let context = "__debezium.context.runId";
    send("0", r#"{"n": 0}"#, context);
    send("1", r#"{"n": 1}"#, context);
    send("2", r#"{"n":2}"#, context);
    send("99", "another producer's", context);
    send("3", r#"{"n": 33}"#, context);
    send("5", r#"{"n": 5}"#, "tenant");
    send("4", r#"{"n": 4}"#, context);
    send("7", r#"{"n": 7}"#, context);
    let file = walpost.folder.join("differences.jsonl");
    let flags = format!("--for 4s --settle 100ms --out {}", file.display());
    let report = shadow(&walpost, name, &flags, 3);
    let expected = json!({"events": 7, "same": 2, "json_equal": 1, "extra": 1, "value": 1, "headers": 1, "order": 1, "missing": 1});
    assert_eq!(counts(&report), expected);
    let lines = fs::read_to_string(file).expect("the file");
    assert_eq!(lines.lines().count(), 5);
    assert!(lines.contains(r#""class":"missing""#), "{lines}");

    let text = walpost.command(&["shadow", "--limit", "2"]);
    text.expect(3, &[r#"connector: {"n":2}"#, "--ignore value-bytes"]);
    let report = shadow(&walpost, name, "--limit 2 --ignore value-bytes", 0);
    let expected = json!({"events": 2, "same": 2, "json_equal": 1});
    assert_eq!(counts(&report), expected);
    let schemas = "SELECT count(*) FROM pg_namespace WHERE nspname = 'walpost'";
    assert_eq!(scene.sql.number(schemas), 0);
}

#[test]
fn a_backlog_larger_than_its_memory_is_compared_whole() {
    let (scene, slot) = published(3, |scene| {
        scene.sql.run(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', n % 7, 'T', to_jsonb(repeat('x', 250000) || n) FROM generate_series(1, 400) n",
        );
    });
    let report = shadow(&scene.walpost(), &slot, "--limit 400", 0);
    assert_eq!(counts(&report), json!({"events": 400, "same": 400}));
}
