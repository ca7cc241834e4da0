//! Several topics for one consumer, and several consumers in one process.

use std::time::Duration;

use rdkafka::mocking::MockCluster;

use super::{FUNCTION, Shop, http::Receiver, send};
use crate::harness::{block_on, until};

#[test]
fn a_consumer_gets_more_topics_and_keeps_the_state_of_its_first() {
    let mut shop = Shop::new(1);
    let name = shop.scene.tag.clone();
    let [order, refund, late] = ["order", "refund", "late"].map(|kind| shop.scene.topic(kind));
    shop.scene.create_topic("refund", 1, &[]);
    shop.send("1", "a", "{}");
    shop.send("2", "a", r#"{"fails": "P0001"}"#);
    let mut run = shop.consume();
    shop.wait_letters(&["2 pending"]);
    run.stop(0);

    shop.walpost.outbox(format!(
        "[[consumer]]\nname = \"{name}\"\ntopics = [\"{order}\"]\nfrom = \"earliest\"\n{FUNCTION}\n"
    ));
    let moved = shop.walpost.command(&["consume"]);
    moved.expect(
        2,
        &[
            "would be applied again",
            &format!("keep `topic = \"{order}\"`"),
        ],
    );

    let pattern = shop.scene.topic("(order|late)");
    shop.configure(&format!(
        "{FUNCTION}\ntopics = [\"{refund}\"]\ntopic_pattern = '{pattern}'"
    ));
    shop.walpost.set("http.not_ready_after", "5s");
    shop.walpost.set("dead_letters.retry_after", ["24h"]);
    // The id of an applied event and the key of a dead letter, but in another topic.
    block_on(send(&shop.producer, &refund, "1", "a", "{}"));
    let mut run = shop.consume();
    shop.wait_effects(&["1", "1"]);
    shop.scene.create_topic("late", 1, &[]);
    block_on(send(
        &shop.producer,
        &late,
        "3",
        "a",
        r#"{"fails": "P0001"}"#,
    ));
    shop.wait_letters(&["2 pending", "3 pending"]);
    let topic = "SELECT headers -> -1 ->> 1 FROM walpost.consumer_dead_letter WHERE event_id = '3'";
    assert_eq!(shop.scene.sql.column(topic), [late.as_str()]);

    let names = [
        name.clone(),
        format!("{name}:{refund}"),
        format!("{name}:{late}"),
    ];
    shop.scene.sql.run("INSERT INTO mended VALUES ('3')");
    let unnamed = shop.walpost.command(&["dead-letters", "list"]);
    unnamed.expect(2, &["has several topics", &names[1]]);
    let replay = ["dead-letters", "--consumer", &names[2], "replay", "--all"];
    shop.walpost.command(&replay).expect(0, &["applied"]);
    shop.wait_effects(&["1", "1", "3"]);
    shop.walpost.wait_ready();
    let status = shop.walpost.command(&["status", "--json"]).json();
    for (at, name) in names.iter().enumerate() {
        let one = &status["consumers"][at];
        assert!(one["consumer"] == *name && one["ready"] == true, "{status}");
    }
    run.stop(0);
}

#[test]
fn status_has_the_ends_of_a_slow_leader_although_that_of_another_topic_is_silent() {
    let mut shop = Shop::new(1);
    let [order, refund] = ["order", "refund"].map(|kind| shop.scene.topic(kind));
    shop.scene.create_topic("refund", 1, &[]);
    shop.configure(&format!("{FUNCTION}\ntopics = [\"{refund}\"]"));
    // The report lists only partitions that have positions.
    let mut run = shop.consume();
    shop.walpost.wait_ready();
    run.stop(0);

    let kafka = MockCluster::new(2).unwrap();
    for (broker, topic, millis) in [(1, &order, 600), (2, &refund, 600_000)] {
        kafka.create_topic(topic, 1, 1).unwrap();
        kafka.partition_leader(topic, 0, Some(broker)).unwrap();
        let round_trip = Duration::from_millis(millis);
        kafka.broker_round_trip_time(broker, round_trip).unwrap();
    }
    let addresses = kafka.bootstrap_servers();
    let (slow, _) = addresses.split_once(',').unwrap();
    shop.walpost.set("kafka.brokers", slow);

    let status = shop.walpost.command(&["status", "--json"]).json();
    let ends = [0, 1].map(|at| status["consumers"][at]["partitions"][0]["end"].as_i64());
    assert_eq!(ends, [Some(0), None], "{status}");
}

#[test]
fn check_gives_each_consumer_the_sample_of_its_own_topic() {
    let mut shop = Shop::new(1);
    let name = shop.scene.tag.clone();
    let [order, refund, idle] = ["order", "refund", "idle"].map(|kind| shop.scene.topic(kind));
    shop.scene
        .create_topics(["refund", "idle"].map(String::from).into_iter());
    shop.configure(&format!(
        "{FUNCTION}\ntopics = [\"{refund}\", \"{idle}\"]\n\
        [[consumer]]\nname = \"{name}_id\"\ntopic = \"{order}\"\nfrom = \"earliest\"\nevent_id = \"id\"\n{FUNCTION}"
    ));
    shop.send("1", "a", "{}");
    for id in ["2", "3"] {
        block_on(send(&shop.producer, &refund, id, "a", "{}"));
    }
    let words = [
        format!("consumer {name}: all 1 sampled records"),
        format!("consumer {name}:{refund}: all 2 sampled records"),
        format!("consumer {name}:{idle}: it may join its group"),
        format!("consumer {name}_id: 1 of 1 sampled records have no id"),
    ];
    let words = words.each_ref().map(String::as_str);
    shop.walpost.command(&["check", "--all"]).expect(3, &words);
}

#[test]
fn consumers_share_a_process_and_the_stop_of_one_ends_it() {
    let (receiver, url) = Receiver::start();
    let mut shop = Shop::new(1);
    let (first, topic) = (shop.scene.tag.clone(), shop.scene.topic("order"));
    let second = format!("{first}_http");
    shop.configure(&format!(
        "{FUNCTION}\n[[consumer]]\nname = \"{second}\"\ntopic = \"{topic}\"\nfrom = \"earliest\"\nhandler = \"http\"\nurl = \"{url}\"\n\
        [dead_letters.guard]\ncount = 1\nwithin = \"1h\""
    ));
    shop.walpost
        .command(&["consume"])
        .expect(2, &["name the consumer", "--all"]);
    let gaps = shop.walpost.command(&["consume", "--all", "--accept-gap"]);
    gaps.expect(2, &["takes one consumer"]);

    shop.send("1", "a", "{}");
    shop.send("2", "b", r#"{"fails": "P0001"}"#);
    let mut run = shop.walpost.spawn(&["consume", "--all"]);
    shop.wait_letters(&["2 pending"]);
    for (name, count) in [(&first, 1.0), (&second, 2.0)] {
        let labels = format!("consumer=\"{name}\",result=\"applied\"");
        until("its events are counted", 60, || {
            let applied = shop
                .walpost
                .metric("walpost_consumer_events_total", &labels);
            (applied == Some(count)).then_some(())
        });
    }
    assert_eq!(receiver.events().len(), 2);
    assert_eq!(
        shop.walpost.api_status()["consumers"][1]["consumer"],
        second
    );
    let list = |query: &str| {
        shop.walpost
            .get(&format!("/api/dead-letters{query}"))
            .expect("an answer")
    };
    assert_eq!(list("").0, 400);
    assert_eq!(list(&format!("?consumer={second}")), (200, "[]".into()));
    assert!(
        list(&format!("?consumer={first}&limit=1"))
            .1
            .contains("P0001")
    );

    shop.send("3", "c", r#"{"fails": "P0001"}"#);
    run.expect_end(5, &[&format!("consumer {first}: ")], 60);
}
