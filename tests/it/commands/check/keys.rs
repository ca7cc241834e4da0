//! `check` compares the records that another publisher left in a topic with walpost's.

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
