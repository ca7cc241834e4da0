//! Publishing to RabbitMQ: what a message looks like, and what each answer of the broker does.

mod connections;
mod routes;
mod tables;

use lapin::types::ShortString;
use serde_json::{Value, json};

use crate::harness::{Scene, proxy::Proxy, rabbitmq::EXCHANGE, until};

/// Waits until the dead letters have these statuses and codes, in the order of the stream.
#[track_caller]
fn wait_letters(scene: &Scene, wanted: &[&str]) {
    let query = "SELECT concat_ws(' ', status, error_code) FROM walpost.dead_letter
                 ORDER BY position_lsn, position_ordinal";
    let mut last = Vec::new();
    until(format_args!("the dead letters are {wanted:?}"), 60, || {
        let found = scene.sql.column(query);
        if found != last {
            println!("dead letters: {found:?}");
        }
        last = found;
        (last == wanted).then_some(())
    });
}

fn text(property: &Option<ShortString>) -> Option<&str> {
    property.as_ref().map(ShortString::as_str)
}

#[test]
fn a_row_becomes_a_persistent_message_and_can_be_replayed() {
    let scene = Scene::rabbitmq();
    let (vhost, topic) = (scene.vhost(), scene.topic("order"));
    let mut walpost = scene.ready(1);
    walpost.environment("KAFKA_BROKERS", "not.used:9092");
    let id = scene.insert_row(&[
        (
            "headers",
            r#"'{"tenant": "a", "nil": null, "walpost_key": "x"}'"#,
        ),
        ("occurred_at", "'2026-01-02 03:04:05.678+00'"),
    ]);
    scene.insert_row(&[("aggregate_id", "NULL"), ("payload", "NULL")]);
    let preview = walpost.command(&["preview", "--limit", "1"]).expect(0, &[]);
    let line: Value = preview.json();
    assert_eq!(line["exchange"], EXCHANGE);
    assert_eq!(line["routing_key"], topic);
    let check = walpost.command(&["check", "--all"]);
    let check = check.expect(
        0,
        &[
            "may be written to; bindings were not tested",
            "rabbitmq.url = set, and not shown",
        ],
    );
    assert!(!check.out.to_lowercase().contains("kafka"), "{}", check.out);
    assert_eq!(vhost.ready(&topic), 0, "`check` has published");

    let mut run = scene.started(&walpost);
    let records = scene.wait_records(2);
    assert_eq!(records[0].key.as_deref(), Some(&b"k"[..]));
    assert_eq!(records[0].value.as_deref(), Some(&br#"{"seq": 1}"#[..]));
    assert_eq!(records[0].timestamp, Some(1_767_323_045_678));
    assert_eq!(records[0].header("tenant"), Some("a"));
    assert!(records[0].texts().contains(&("nil", None)));
    assert_eq!((&records[1].key, &records[1].value), (&None, &None));
    let properties = &vhost.messages(&topic)[0].properties;
    assert_eq!(*properties.delivery_mode(), Some(2));
    assert_eq!(*properties.timestamp(), Some(1_767_323_045));
    assert_eq!(text(properties.message_id()), Some(id.as_str()));
    assert_eq!(text(properties.kind()), Some("T"));
    assert_eq!(text(properties.content_type()), Some("application/json"));
    until("the metric counts both", 60, || {
        (walpost.metric("walpost_events_published_total", &topic) == Some(2.0)).then_some(())
    });

    let replay = walpost.command(&["replay", "--from-seq", "1"]);
    replay.expect(0, &[]);
    assert_eq!(scene.wait_records(4)[2].event_id(), id);
    walpost.command(&["shadow"]).expect(2, &["[rabbitmq]"]);
    run.stop(0);
    assert!(!run.log().to_lowercase().contains("kafka"), "{}", run.log());
}

#[test]
fn what_amqp_or_the_broker_cannot_take_is_a_dead_letter_and_harms_no_other() {
    let scene = Scene::rabbitmq();
    let mut walpost = scene.ready(1);
    scene.vhost().queue("copies");
    // Above the broker's limit of 16 MiB, so that the broker refuses one message itself.
    walpost
        .set("rabbitmq.max_message_size", "20MiB")
        .set("rabbitmq.correlation_id", "{request}")
        .set("dead_letters.topic", "copies");
    let long = "repeat('x', 256)";
    let huge = "jsonb_build_object('a', repeat('x', 140000))";
    let name = format!("jsonb_build_object({long}, 1)");
    let request = format!("jsonb_build_object('request', {long})");
    for (key, column, value) in [
        ("'f'", "aggregate_type", "'no topic'"),
        ("'a'", "headers", request.as_str()),
        ("'b'", "headers", name.as_str()),
        ("'c'", "headers", r#"'{"CC": "other"}'"#),
        ("'d'", "headers", huge),
        ("'e'", "payload", "to_jsonb(repeat('x', 17 << 20))"),
        ("'e'", "payload", "'1'"),
    ] {
        scene.insert_row(&[("aggregate_id", key), (column, value)]);
        scene.insert("good", 3);
    }
    let mut run = scene.started(&walpost);
    wait_letters(
        &scene,
        &[
            "pending topic_invalid",
            "pending header_invalid",
            "pending header_invalid",
            "pending header_invalid",
            "pending headers_too_large",
            "pending message_too_large",
            "held",
        ],
    );
    scene.wait_confirmed(60);
    assert_eq!(scene.records().len(), 21);
    let copies = scene.vhost().wait("copies", 1, 60);
    assert_eq!(copies[0].header("dead_letter_code"), Some("topic_invalid"));
    run.stop(0);
}

#[test]
fn a_zero_byte_in_a_short_string_is_a_dead_letter_and_harms_no_other() {
    let scene = Scene::rabbitmq();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    // Unlike jsonb, this type can have a zero byte.
    scene.sql.run("ALTER TABLE outbox ALTER headers TYPE json");
    let mut walpost = scene.walpost();
    walpost.set("rabbitmq.correlation_id", "{request}");
    walpost.init();
    for (key, headers) in [
        ("'a'", r#"'{"zero\u0000byte": "1"}'"#),
        ("'b'", r#"'{"request": "zero\u0000byte"}'"#),
    ] {
        scene.insert_row(&[("aggregate_id", key), ("headers", headers)]);
    }
    scene.insert("good", 1);
    let mut run = scene.started(&walpost);
    wait_letters(&scene, &["pending header_invalid"; 2]);
    scene.wait_confirmed(60);
    assert_eq!(scene.records().len(), 1);
    run.stop(0);
}

#[test]
fn a_full_queue_is_an_outage_that_keeps_each_keys_order() {
    let scene = Scene::rabbitmq();
    let (vhost, topic) = (scene.vhost(), scene.topic("order"));
    let limited =
        json!({"x-queue-type": "classic", "x-max-length": 25, "x-overflow": "reject-publish"});
    vhost.queue_with(&topic, limited);
    vhost.bind(EXCHANGE, &topic, &topic);
    scene.create_topic("other", 1, &[]);
    let walpost = scene.walpost();
    walpost.init();
    for key in ["a", "b", "c", "d"] {
        scene.sql.run(&scene.rows(key, 25, 0));
    }
    let mut run = scene.started(&walpost);
    run.wait_says("nack for topic", 60);
    scene.insert_row(&[("aggregate_type", "'other'"), ("aggregate_id", "'z'")]);
    vhost.wait(&scene.topic("other"), 1, 60);

    let records = scene.wait_records(100);
    for key in ["a", "b", "c", "d"] {
        let of_key = records.iter().filter(|one| one.key == Some(key.into()));
        let seqs = of_key.map(|one| {
            let value: Value = serde_json::from_slice(one.value.as_ref().unwrap()).unwrap();
            value["seq"].as_u64().unwrap()
        });
        assert_eq!(seqs.collect::<Vec<_>>(), (1..=25).collect::<Vec<_>>());
    }
    wait_letters(&scene, &[]);
    run.stop(0);
}

#[test]
fn held_keys_are_released_side_by_side_in_batches_that_a_stop_can_wait_for() {
    let scene = Scene::rabbitmq();
    let mut walpost = scene.ready(1);
    let proxy = Proxy::new(scene.vhost().broker.address());
    proxy.delay(25);
    walpost.set("dead_letters.retry_after", Vec::<String>::new());
    walpost.set("rabbitmq.url", scene.vhost().url_at(&proxy.address()));
    for key in ["a", "b", "c"] {
        scene.insert_row(&[("aggregate_id", &format!("'{key}'")), ("headers", "'[1]'")]);
        scene.sql.run(&scene.rows(key, 500, 0));
    }
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    scene.sql.run("SELECT walpost.ignore(id, 'bad') FROM walpost.dead_letter WHERE status IN ('pending', 'dead')");
    let released =
        "SELECT count(*) FROM walpost.dead_letter WHERE status = 'resolved' GROUP BY key";
    let counts = until("each key is being released", 60, || {
        Some(scene.sql.column(released)).filter(|counts| counts.len() == 3)
    });
    assert!(counts.iter().all(|count| count != "500"), "{counts:?}");
    run.stop(0);
}
