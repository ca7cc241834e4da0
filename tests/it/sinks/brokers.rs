//! Brokers fail: the slot stays before what they did not take, and it goes on by itself.

use std::{collections::HashSet, time::Duration};

use crate::harness::{
    Scene, Walpost, always,
    kafka_server::{Breakable, KafkaServer},
    load::{Load, Plan},
    pass,
    postgres::Server,
    proxy::{Proxy, Side},
    until,
};

#[test]
fn broker_stopped_the_slot_stays_and_later_all_arrive_on_the_same_connection() {
    let mut broker = KafkaServer::start();
    let scene = Scene::on(Server::shared(), broker.kafka.clone());
    // Several keepalives while the broker is away.
    scene.publisher_setting("wal_sender_timeout", "'3s'");
    let mut walpost = scene.ready(4);
    // Reading stands still most of that time. And all rows in memory are sent again in one turn of the loop: for
    // the default number, a build without optimisation may need more than the 3 s.
    walpost.set("delivery.in_flight_rows", 500);
    scene.observe();
    let mut run = scene.started(&walpost);
    let walsender = scene.walsender();
    scene.insert("a", 3);
    scene.wait_confirmed(60);

    broker.kill();
    let first = scene.insert("a", 1).remove(0);
    let limit = scene.positions()[&first].commit;
    let load = Load::start(
        &scene,
        &Plan {
            pause: 100,
            ..Plan::default()
        },
    );
    scene.noise(&scene.sql, 2);
    until("more rows wait than may be in flight", 60, || {
        (scene.sql.number("SELECT count(*) FROM outbox") > 600).then_some(())
    });
    always("the slot stays before the first undelivered row", 8, || {
        scene.confirmed() <= limit
    });
    broker.restart();
    pass(1_000);
    load.stop_after(&scene, 100);
    scene.judge(100);
    run.assert_alive();
    assert_eq!(
        scene.walsender(),
        walsender,
        "connected to PostgreSQL again"
    );
}

#[test]
fn broker_frozen_and_the_publisher_killed_all_arrive_later() {
    let mut broker = KafkaServer::start();
    let scene = Scene::on(Server::shared(), broker.kafka.clone());
    let walpost = scene.ready(3);
    scene.observe();
    let mut run = scene.started(&walpost);
    scene.insert("a", 3);
    scene.wait_confirmed(60);
    broker.freeze();
    let ids = scene.insert("a", 50);
    let limit = scene.positions()[&ids[0]].commit;
    always("the slot stays before the undelivered rows", 4, || {
        scene.confirmed() <= limit
    });
    run.kill();
    broker.thaw();
    until("the slot is free", 60, || {
        scene.slot()?.active_pid.is_none().then_some(())
    });
    let _run = scene.started(&walpost);
    scene.judge(53);
}

/// Lets the proxy fall silent between a broker and both an idle publisher and its standby.
pub fn assert_silence_is_named(scene: &Scene, publisher: &Walpost, proxy: &Proxy) {
    let standby = publisher.twin();
    let _publishing = scene.started(publisher);
    let _waiting = standby.start();
    let wait_for = |code: u16, words: &str, seconds| {
        until("both report the broker's state", seconds, || {
            let says = |walpost: &Walpost| {
                walpost
                    .get("/ready?standby=ok")
                    .is_some_and(|answer| answer.0 == code && answer.1.contains(words))
            };
            (says(publisher) && says(&standby)).then_some(())
        });
    };
    wait_for(200, "", 60);
    proxy.swallow();
    wait_for(503, "no answer for", 30);
    proxy.forward();
    proxy.reset_swallowed();
    wait_for(200, "", 60);
}

#[test]
fn an_idle_publisher_and_a_standby_name_a_silent_broker() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    assert_silence_is_named(&scene, &scene.ready(1), way.proxy());
}

#[test]
fn brokers_that_fell_silent_are_given_up_and_connected_again() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let mut walpost = scene.ready(3);
    walpost
        .set("kafka.properties.socket.timeout.ms", 3_000)
        .set("http.not_ready_after", "2s");
    scene.observe();
    let mut run = scene.started(&walpost);
    let walsender = scene.walsender();
    scene.insert("a", 3);
    scene.wait_confirmed(60);
    way.proxy().swallow();
    let ids = scene.insert("a", 50);
    let limit = scene.positions()[&ids[0]].commit;
    until("/ready is false", 60, || {
        (walpost.ready() == Some(503)).then_some(())
    });
    assert!(
        scene.confirmed() <= limit,
        "the slot passed rows that are not in Kafka"
    );
    // New connections work; the old ones stay silent for ever.
    way.proxy().forward();
    scene.judge(53);
    until("/ready is true", 60, || {
        (walpost.ready() == Some(200)).then_some(())
    });
    assert_eq!(
        scene.walsender(),
        walsender,
        "connected to PostgreSQL again"
    );
    run.assert_alive();
}

#[test]
fn a_record_whose_acknowledgement_was_lost_is_not_appended_again() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    way.proxy().trap("unacknowledged", Side::After);
    scene.insert("unacknowledged", 1);
    until("the broker answers", 60, || {
        way.proxy().is_sprung().then_some(())
    });
    way.proxy().reset();
    way.proxy().reset_swallowed();
    scene.wait_confirmed(60);
    assert_eq!(scene.records().len(), 2);
}

#[test]
fn a_later_transaction_delivered_first_confirms_nothing_and_leaders_may_move() {
    let first = KafkaServer::start();
    let mut second = first.second(0);
    let scene = Scene::on(Server::shared(), first.kafka.clone());
    scene.create_topic_on_two(false);
    let walpost = scene.walpost();
    walpost.init();
    scene.observe();
    let mut run = scene.started(&walpost);
    // A key for each broker.
    let mut keys: Vec<String> = vec![String::new(); 2];
    for (sent, name) in (1..).zip(["a", "b", "c", "d", "e", "f", "g", "h"]) {
        scene.insert(name, 1);
        let records = scene.wait_records(sent);
        let partition = records
            .iter()
            .find(|r| r.key.as_deref() == Some(name.as_bytes()));
        keys[partition.expect("the record").partition as usize] = name.to_owned();
        if keys.iter().all(|key| !key.is_empty()) {
            break;
        }
    }
    scene.wait_confirmed(60);
    let before = scene.records().len();
    second.freeze();
    let slow = scene.insert(&keys[1], 1).remove(0);
    // Rows on both: the transaction is not done when one of them is.
    scene.sql.run(&format!(
        "BEGIN; {}; {}; COMMIT",
        scene.rows(&keys[0], 1, 0),
        scene.rows(&keys[1], 1, 0)
    ));
    let quick = scene.insert(&keys[0], 1).remove(0);
    let positions = scene.positions();
    let mut tail = scene.kafka.tail_of(&scene.topic("order"), &[0]);
    until("the later one is in Kafka", 60, || {
        tail.poll(Duration::from_millis(100));
        tail.records
            .iter()
            .any(|r| r.event_id() == quick)
            .then_some(())
    });
    always("the slot stays before the one that is stuck", 3, || {
        scene.confirmed() <= positions[&slow].commit
    });
    run.kill();
    assert!(scene.confirmed() <= positions[&slow].commit);
    second.thaw();
    until("the slot is free", 60, || {
        scene.slot()?.active_pid.is_none().then_some(())
    });
    let mut run = scene.started(&walpost);
    scene.judge(before + 4);
    run.stop(0);

    // A partition whose leader dies under load, and comes back.
    let scene = Scene::on(Server::shared(), first.kafka.clone());
    scene.create_topic_on_two(true);
    let walpost = scene.walpost();
    walpost.init();
    let mut run = scene.started(&walpost);
    let load = Load::start(&scene, &Plan::default());
    pass(1_000);
    second.kill();
    let target = scene.current_lsn();
    until("the other broker leads", 60, || {
        (scene.confirmed() >= target).then_some(())
    });
    second.restart();
    pass(1_000);
    load.stop_after(&scene, 300);
    scene.judge(300);
    run.assert_alive();
}

/// The cluster names a random broker as its controller, so each request halves the chance that one sent there stays unseen.
#[test]
fn the_settings_of_a_topic_are_read_although_another_broker_is_unreachable() {
    let (first, proxies) = KafkaServer::proxied(1);
    let _second = first.unreachable_second();
    let mut scene = Scene::on(Server::shared(), first.kafka.clone());
    scene.brokers = proxies[0].address();
    let kinds = ["order", "invoice", "payment", "refund"];
    for kind in kinds {
        scene.create_topic_at(kind, &[&[1]], &[("retention.ms", "3600000")]);
    }
    let walpost = scene.walpost();
    walpost.init();
    let _run = scene.started(&walpost);
    for kind in kinds {
        // Too old for this topic, but not for the default retention.
        scene.insert_row(&[
            ("aggregate_type", &format!("'{kind}'")),
            ("occurred_at", "now() - interval '45 minutes'"),
        ]);
        let mut tail = scene.kafka.tail(&scene.topic(kind));
        let record = &tail.wait(1, 60)[0];
        assert!(record.header("occurred_at").is_some(), "{kind}");
    }
    let mut checking = walpost.twin();
    checking.environment("WALPOST_KAFKA__CREATE_TOPICS__REPLICAS", "1");
    scene.insert_row(&[("aggregate_type", "'new'")]);
    for _ in 0..3 {
        let named = ["broker 2 cannot be reached", "one of 2 brokers"];
        let said = checking.command(&["check"]).expect(3, &named).out;
        for wrong in ["DescribeConfigs", "no answer", "not answered"] {
            assert!(!said.contains(wrong), "{said}");
        }
    }
}

#[test]
fn topics_that_are_created_again_with_another_leader_get_new_producers_and_settings() {
    let first = KafkaServer::start();
    let mut second = first.second(0);
    let scene = Scene::on(Server::shared(), first.kafka.clone());
    let kinds = ["order", "copies"];
    let topics = kinds.map(|kind| scene.topic(kind));
    kinds
        .iter()
        .for_each(|kind| scene.create_topic_at(kind, &[&[2]], &[]));
    // This raises the leaders' epochs above those of a new topic.
    second.stop();
    second.restart();
    let mut walpost = scene.walpost();
    walpost.set("dead_letters.topic", topics[1].as_str());
    walpost.init();
    let mut run = scene.started(&walpost);
    let insert_bad = |key: &str| scene.insert_row(&[("headers", "'[1]'"), ("aggregate_id", key)]);
    scene.insert("a", 1);
    insert_bad("'old'");
    for topic in &topics {
        scene.kafka.wait(topic, 1, 60);
    }

    scene.kafka.delete(&topics);
    until("the topics are gone", 60, || {
        (!topics.iter().any(|topic| scene.kafka.exists(topic))).then_some(())
    });
    for kind in kinds {
        scene.create_topic_at(kind, &[&[1]], &[("retention.ms", "3600000")]);
    }
    scene.insert("a", 1);
    scene.kafka.wait(&topics[0], 1, 60);
    // Too old for the new topic, but not for the old one.
    scene.insert_row(&[("occurred_at", "now() - interval '45 minutes'")]);
    let records = scene.kafka.wait(&topics[0], 2, 60);
    assert!(records[1].header("occurred_at").is_some());
    insert_bad("'new'");
    scene.kafka.wait(&topics[1], 1, 50);
    run.stop(0);
    let warnings = run.log().matches("was deleted and created again").count();
    assert_eq!(warnings, 2, "{}", run.log());
}

#[test]
fn the_slot_is_at_no_moment_ahead_of_what_is_in_kafka() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let mut walpost = scene.ready(3);
    // Room for little: reading pauses and goes on all the time.
    walpost.set("delivery.in_flight_rows", 50);
    scene.observe();
    let mut run = scene.started(&walpost);
    let load = Load::start(&scene, &Plan::default());
    let mut tail = scene.kafka.tail(&scene.topic("order"));
    let mut samples = Vec::new();
    // Where the slot stands first, then what Kafka has.
    let mut sample = || {
        let confirmed = scene.confirmed();
        tail.catch_up();
        samples.push((confirmed, tail.records.len()));
        confirmed
    };
    for fault in ["slow", "refused", "reset", "killed"].repeat(2) {
        let before = sample();
        match fault {
            "slow" => way.proxy().throttle(50_000),
            "refused" => way.proxy().refuse(),
            "reset" => way.proxy().reset(),
            _ => run.kill(),
        }
        for _ in 0..3 {
            pass(100);
            sample();
        }
        way.proxy().forward();
        if !run.alive() {
            run = walpost.start();
        }
        until("the slot moves on", 60, || {
            run.assert_alive();
            (sample() > before).then_some(())
        });
    }
    println!("{} events", scene.sql.number("SELECT count(*) FROM outbox"));
    load.stop_after(&scene, 300);
    let positions = scene.positions();
    for (confirmed, count) in samples {
        let arrived: HashSet<_> = tail.records[..count].iter().map(|r| r.event_id()).collect();
        for (id, at) in &positions {
            assert!(
                at.commit >= confirmed || arrived.contains(id.as_str()),
                "the slot stood at {confirmed}, event {id} of {at} was not in Kafka"
            );
        }
    }
    scene.judge(300);
}

#[test]
fn a_broker_that_lost_the_end_of_its_log_makes_a_new_producer_necessary_and_nothing_worse() {
    let mut broker = KafkaServer::start();
    let scene = Scene::on(Server::shared(), broker.kafka.clone());
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    // A batch each.
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.extend(scene.insert("a", 1));
        scene.wait_confirmed(60);
    }
    broker.kill();
    broker.lose_last_batch(&scene.topic("order"));
    broker.restart();
    assert_eq!(scene.records().len(), 2);
    // The producer goes on behind a record that the broker does not know.
    let more = scene.insert("a", 20);
    scene.wait_confirmed(60);
    let arrived: Vec<_> = scene
        .records()
        .iter()
        .map(|r| r.event_id().to_owned())
        .collect();
    assert_eq!(arrived, [&ids[..2], &more[..]].concat());
    let refused = "code=\"OUT_OF_ORDER_SEQUENCE_NUMBER\"";
    let refused = walpost.metric("walpost_delivery_failures_total", refused);
    println!("{refused:?}\n{}", run.log());
    assert!(refused.is_some_and(|count| count > 0.0), "{}", run.log());
    run.assert_alive();
}
