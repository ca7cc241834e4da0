//! What the commands make of exactly-once delivery: its settings, doubts, receipts and aborted records.

use std::time::Duration;

use rdkafka::{
    ClientConfig,
    producer::{FutureProducer, Producer as _},
};
use serde_json::Value;

use crate::{
    commands::find::publish,
    consume::send,
    harness::{Scene, Walpost, block_on, until},
};

fn ready(scene: &Scene) -> Walpost {
    let mut walpost = scene.ready(1);
    walpost.set("delivery.guarantee", "exactly-once");
    walpost.set("delivery.receipts_topic", scene.topic("receipts"));
    walpost
}

/// Returns level and message of the findings of `check` about the mode.
fn findings(walpost: &Walpost) -> Vec<String> {
    let all = walpost.command(&["check", "--json"]).json();
    let is_of_mode =
        |one: &&Value| one["id"] == "kafka.receipts" || one["id"] == "kafka.transactional_id";
    let all = all.as_array().expect("findings").iter().filter(is_of_mode);
    all.map(|one| format!("{} {}", one["level"], one["message"]).replace('"', ""))
        .collect()
}

#[track_caller]
fn assert_findings(walpost: &Walpost, expected: &[(&str, &str)]) {
    let found = findings(walpost);
    for (level, words) in expected {
        let is_it = |one: &String| one.starts_with(level) && one.contains(words);
        assert!(
            found.iter().any(is_it),
            "no {level} with {words:?} in {found:#?}"
        );
    }
}

#[test]
fn settings_that_break_the_mode_are_refused_only_with_it() {
    let scene = Scene::new();
    let (topic, long) = ("delivery.receipts_topic", "x".repeat(240) + "{slot}");
    let id = "delivery.transactional_id";
    let cases: [(&str, Value, &str); 12] = [
        (id, "shop\r".into(), r#""shop\r" is no valid id"#),
        (id, "{system}".into(), "placeholders"),
        ("kafka.max_producers", 8.into(), "one producer"),
        ("kafka.properties.retry.backoff.ms", 5.into(), "pause"),
        (
            "kafka.property_files.retry.backoff.max.ms",
            "f".into(),
            "pause",
        ),
        (topic, "a b".into(), "249"),
        (topic, long.into(), "249"),
        (topic, "{table}".into(), "placeholders"),
        ("postgres.shard", "1/2".into(), "{slot}"),
        ("postgres.group", "g".into(), "{slot}"),
        ("dead_letters.topic", "r".into(), "of their own"),
        ("outbox.topic", "r".into(), "of their own"),
    ];
    for (key, value, words) in cases {
        let mut walpost = scene.walpost();
        walpost.set(topic, "r").set(key, value);
        walpost.command(&["init", "--print-sql"]).expect(0, &[]);
        walpost.environment("WALPOST_DELIVERY__GUARANTEE", "exactly-once");
        walpost.command(&["run"]).expect(2, &[words]);
    }
    let mut shard = scene.walpost();
    shard.set("delivery.guarantee", "exactly-once");
    shard.set("postgres.shard", "1/2").set(id, "one-for-all");
    shard.command(&["run"]).expect(2, &[id, "{slot}"]);
}

#[test]
fn check_judges_the_receipts_and_status_shows_the_doubt() {
    let scene = Scene::new();
    let (walpost, topic) = (ready(&scene), scene.topic("receipts"));
    assert_findings(
        &walpost,
        &[("pass", "does not exist yet"), ("pass", "may use it")],
    );
    assert!(!scene.kafka.exists(&topic));

    let mut run = scene.started(&walpost);
    walpost.wait_ready();
    assert_findings(
        &walpost,
        &[("pass", "may write and read"), ("pass", "transactional id")],
    );
    // This one does not reach the publisher, so it tries the id.
    assert_findings(&walpost.twin(), &[("pass", "may use it")]);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    assert!(!run.says("fenced|the producer failed"), "{}", run.log());
    walpost
        .command(&["status"])
        .expect(0, &["exactly-once", "may arrive twice", "first start"]);
    let status = walpost.api_status();
    assert_eq!(status["guarantee"], "exactly-once");
    assert!(status["receipt_doubts"][0]["at"].is_string(), "{status}");
    for name in ["walpost_exactly_once", "walpost_receipt_doubts_total"] {
        assert_eq!(walpost.metric(name, ""), Some(1.0), "{name}");
    }
    run.stop(0);

    let settings = [("retention.ms", "3600000"), ("max.message.bytes", "9000")];
    scene.kafka.configure(&topic, &settings);
    assert_findings(
        &walpost,
        &[("warn", "retention is 1h"), ("fail", "is 9000")],
    );
    let mut alice = walpost.twin();
    scene.kafka.allow("alice", &topic);
    assert_findings(
        alice.log_in_as_alice(),
        &[
            ("fail", "may not both"),
            ("fail", "may not use it"),
            ("warn", "cannot be read"),
        ],
    );
}

#[test]
fn readers_take_neither_aborted_records_nor_receipts_for_events() {
    let scene = Scene::new();
    let (mut walpost, topic) = (ready(&scene), scene.topic("order"));
    scene.sql.run("BEGIN; SELECT walpost.quiet()");
    let lost = scene.insert_row(&[("aggregate_id", "'a'")]);
    scene.sql.run("COMMIT");
    let mut settings = ClientConfig::new();
    settings
        .set("bootstrap.servers", &scene.brokers)
        .set("transactional.id", &scene.tag);
    let producer: FutureProducer = settings.create().expect("a producer");
    let limit = Duration::from_secs(60);
    producer.init_transactions(limit).expect("transactions");
    producer.begin_transaction().expect("a transaction");
    block_on(send(&producer, &topic, &lost, "a", "{}"));
    producer.abort_transaction(limit).expect("an abort");
    let published = scene.insert("a", 2);
    publish(&scene, &walpost);

    walpost.command(&["find", &lost]).expect(3, &["missing"]);
    let audit =
        |walpost: &Walpost| walpost.command(&["audit", "--json"]).json()["outboxes"][0].take();
    let all = audit(&walpost);
    assert!(all["found"] == 2 && all["faults"]["missing"] == 1, "{all}");
    // Without the topic's settings, the gaps may be those of a compaction.
    scene.kafka.allow_to_read("alice", &topic);
    let blind = audit(walpost.twin().log_in_as_alice());
    assert!(blind["expired"] == 0 && blind["undecided"] == 1, "{blind}");

    let (name, pattern) = (&scene.tag, scene.topic(".*"));
    scene.sql.run(
        "CREATE TABLE public.effect (n serial, id text);
         CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql
           SECURITY DEFINER AS 'INSERT INTO public.effect (id) VALUES ((e).id)'",
    );
    walpost.outbox(format!(
        "[[consumer]]\nname = '{name}'\ntopic_pattern = '{pattern}'\nfrom = 'earliest'\n\
         function = 'public.on_event'\n"
    ));
    walpost.command(&["init"]).expect(0, &[]);
    walpost.command(&["check"]).expect(0, &[]);
    let mut run = walpost.spawn(&["consume"]);
    until("both topics are read to their last markers", 60, || {
        let ends = scene.kafka.count(&topic)? + scene.kafka.count(&scene.topic("receipts"))?;
        let text = "SELECT coalesce(sum(next_offset), 0) FROM walpost.consumer_position";
        (scene.sql.number(text) == ends).then_some(())
    });
    run.stop(0);
    assert_eq!(
        scene.sql.column("SELECT id FROM public.effect ORDER BY n"),
        published
    );
    assert_eq!(
        scene
            .sql
            .number("SELECT count(*) FROM walpost.consumer_dead_letter"),
        0
    );
}

#[test]
fn recover_names_the_transactional_id_of_a_new_server_unless_it_is_chosen() {
    let scene = Scene::new();
    let mut walpost = ready(&scene);
    let recover = |walpost: &Walpost| {
        scene.drop_slot();
        scene
            .sql
            .run("UPDATE walpost.slot SET system_identifier = '1'");
        let done = walpost.command(&["recover", "--accept-gap"]).expect(0, &[]);
        done.out + &done.err
    };
    let said = recover(&walpost);
    assert!(said.contains("id changes from walpost.1."), "{said}");
    let said = recover(walpost.set("delivery.transactional_id", "team.{slot}"));
    assert!(!said.contains("transactional id"), "{said}");
}
