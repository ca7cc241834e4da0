//! Topics and partitions that appear after a consumer's first start.

use super::{FUNCTION, Shop, producer};
use crate::harness::until;

#[test]
fn latest_begins_at_the_first_record_of_a_topic_that_was_missing() {
    let shop = Shop::from(1, "latest", FUNCTION);
    let (topic, kafka) = (shop.scene.topic("order"), &shop.scene.kafka);
    kafka.delete(std::slice::from_ref(&topic));
    until("the topic is gone", 60, || {
        (!kafka.exists(&topic)).then_some(())
    });
    let mut run = shop.consume();
    run.wait_says("doesn't exist", 60);
    run.stop(0);
    kafka.create(&topic, 1, &[]);
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["1"]);
    run.stop(0);
}

#[test]
fn latest_begins_at_the_time_of_a_start_that_did_not_reach_kafka() {
    let shop = Shop::from(1, "latest", FUNCTION);
    shop.send("before", "a", "{}");
    let (name, brokers) = (&shop.scene.tag, &shop.scene.brokers);
    shop.scene.sql.run(&format!(
        "INSERT INTO walpost.consumer_first_start VALUES ('{name}', '{brokers} {}', now() + interval '1 ms'); SELECT pg_sleep(0.01)",
        shop.scene.topic("order")
    ));
    shop.send("after", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["after"]);
    run.stop(0);
}

#[test]
fn an_added_partition_is_lag_and_waits_for_the_backlog_of_older_ones() {
    let mut shop = Shop::new(1);
    let mut run = shop.consume();
    run.wait_says("first start", 60);
    run.stop(0);
    shop.send_to(0, "old", Some(r#"{"fails": "53100"}"#));
    shop.scene.kafka.grow(&shop.scene.topic("order"), 2);
    // An older producer would refuse the new partition.
    shop.producer = producer(&shop.scene);
    shop.send_to(1, "new", Some("{}"));
    let status = shop.walpost.command(&["status", "--json"]).json();
    assert_eq!(status["consumers"][0]["partitions"][1]["lag"], 1);
    let mut run = shop.consume();
    run.wait_says("partition 1 was added", 60);
    shop.scene.sql.run("INSERT INTO mended VALUES ('old')");
    shop.wait_effects(&["old", "new"]);
    run.stop(0);
}
