//! `check` compares the records that another publisher left in a topic with walpost's.

use std::time::Duration;

use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};
use walpost::core::sink::kafka::partitioner::Partitioner;

use super::{check, finds, message};
use crate::{
    consume::{producer, send},
    harness::{Scene, block_on, until},
};

#[test]
fn keys_that_would_change_their_partitions_are_reported_with_the_cure() {
    let scene = Scene::new();
    let mut walpost = scene.ready(6);
    let topic = scene.topic("order");
    let id = scene.insert("customer-7", 1).remove(0);
    let found = check(&walpost, 0);
    assert!(
        found.iter().all(|one| one["id"] != "kafka.keys"),
        "the topic is empty"
    );

    let key = "\"customer-7\"";
    block_on(send(&producer(&scene), &topic, &id, key, "{}"));
    finds(
        &walpost,
        "kafka.keys",
        "warn",
        "a JSON string",
        "key_encoding = \"json\"",
    );
    walpost.set("outbox.key_encoding", "json");
    let found = check(&walpost, 0);
    assert!(message(&found, "kafka.keys", &topic).contains("would keep"));

    let partition = |name| Partitioner::named(name).partition(Some(key.as_bytes()), 6);
    let mut others = ["consistent_random", "fnv1a_random"].into_iter();
    let other = others.find(|name| partition(name) != partition("murmur2_random"));
    walpost.set(
        "kafka.properties.partitioner",
        other.expect("a partitioner"),
    );
    let found = check(&walpost, 0);
    // Only the records tell whether a partitioner is wrong.
    assert!(
        found
            .iter()
            .all(|one| one["subject"] != "kafka.properties.partitioner" || one["level"] == "pass")
    );
    assert!(super::fix(&found, "kafka.keys").contains("partitioner = \"murmur2_random\""));
    assert!(
        found
            .iter()
            .all(|one| !one.to_string().contains("customer-7"))
    );
}

#[test]
fn a_login_that_may_not_read_is_told_nothing_about_keys() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let topic = scene.topic("order");
    let id = scene.insert("k", 1).remove(0);
    block_on(send(&producer(&scene), &topic, &id, "\"k\"", "{}"));
    walpost.log_in_as_alice();
    scene.kafka.allow("alice", &topic);
    let output = until("the right to write is known", 60, || {
        Some(walpost.command(&["check", "--json"])).filter(|output| output.code == Some(0))
    });
    assert!(!output.out.contains("kafka.keys"), "{}", output.out);
    // It needs no right on a group.
    scene.kafka.allow_to_read("alice", &topic);
    until("the keys are compared", 60, || {
        check(&walpost, 0)
            .into_iter()
            .find(|one| one["id"] == "kafka.keys")
    });
}

#[test]
fn moved_keys_and_lacking_headers_are_reported_until_the_first_run() {
    let scene = Scene::new();
    let walpost = scene.ready(2);
    let topic = scene.topic("order");
    let relay = producer(&scene);
    let ours = Partitioner::named("murmur2_random").partition(Some(b"k"), 2);
    let ours = ours.expect("a partition") as i32;
    let now = jiff::Timestamp::now().as_millisecond();
    for (partition, time) in [(1 - ours, now - 1), (ours, now)] {
        let header = |key| Header {
            key,
            value: Some("v"),
        };
        let headers = OwnedHeaders::new()
            .insert(header("__TypeId__"))
            .insert(header("tenant"));
        let record = FutureRecord::to(&topic)
            .key("k")
            .payload("{}")
            .headers(headers);
        let sent = relay.send(
            record.partition(partition).timestamp(time),
            Duration::from_secs(60),
        );
        block_on(sent).expect("an acknowledgement");
    }
    scene.insert_row(&[("aggregate_id", "'k'"), ("headers", r#"'{"tenant": "a"}'"#)]);
    let found = until("both warnings", 60, || {
        Some(check(&walpost, 0)).filter(|found| super::wrong(found).len() == 2)
    });
    assert!(message(&found, "kafka.keys", &topic).contains("1 of 1 sampled keys"));
    assert!(message(&found, "kafka.headers", &topic).contains("have header \"__TypeId__\","));

    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    run.stop(0);
    assert_eq!(super::wrong(&check(&walpost, 0)), []);
}
