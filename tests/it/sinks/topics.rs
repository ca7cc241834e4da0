//! Topics that are missing or forbidden: their rows wait and are named, other topics flow.

use std::time::{Duration, Instant};

use anyhow::ensure;
use rdkafka::{
    ClientConfig,
    producer::{FutureProducer, FutureRecord, Producer as _},
};
use serde_json::Value;

use crate::harness::{Scene, Walpost, always, block_on, kafka_server::Breakable, until, uuid};

#[test]
fn rows_of_an_unknown_topic_wait_named_while_others_flow() {
    let scene = Scene::new();
    let mut walpost = scene.ready(3);
    walpost.set("http.not_ready_after", "2s");
    scene.observe();
    let mut run = scene.started(&walpost);
    let late = scene.topic("late");
    scene.insert("a", 5);
    let waiting: Vec<_> = (0..3)
        .map(|_| scene.insert_row(&[("aggregate_type", "'late'"), ("aggregate_id", "'late'")]))
        .collect();
    scene.insert("a", 200);
    scene.wait_records(205);
    waits(&walpost, &late, 3);
    let limit = scene.positions()[&waiting[0]].commit;
    always("the slot stays before the waiting rows", 2, || {
        scene.confirmed() <= limit
    });
    assert!(!scene.kafka.exists(&late), "walpost made the topic");

    scene.create_topic("late", 1, &[]);
    scene.judge_once(208);
    until("/ready is true again", 60, || {
        (walpost.ready() == Some(200)).then_some(())
    });
    assert_eq!(
        walpost.api_status()["waiting_topics"],
        Value::Array(Vec::new())
    );
    run.assert_alive();
}

#[test]
fn rows_that_wait_for_a_topic_survive_a_kill() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.observe();
    let late = scene.insert_row(&[("aggregate_type", "'late'")]);
    scene.insert("a", 20);
    scene.wait_records(20);
    let limit = scene.positions()[&late].commit;
    always("the slot stays before the waiting row", 2, || {
        scene.confirmed() <= limit
    });
    run.kill();
    scene.create_topic("late", 1, &[]);
    until("the slot is free", 60, || {
        scene.slot()?.active_pid.is_none().then_some(())
    });
    let _run = scene.started(&walpost);
    scene.judge(21);
}

#[test]
fn rows_of_a_forbidden_topic_wait_named_until_it_is_allowed() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    scene.create_topic("secret", 1, &[]);
    scene.kafka.allow("alice", &scene.topic("order"));
    let mut walpost = scene.walpost();
    walpost.log_in_as_alice();
    walpost.set("http.not_ready_after", "2s");
    walpost.init();
    let mut run = scene.started(&walpost);
    let secret = scene.topic("secret");
    scene.insert("a", 3);
    for _ in 0..2 {
        scene.insert_row(&[("aggregate_type", "'secret'"), ("aggregate_id", "'secret'")]);
    }
    scene.insert("a", 30);
    scene.wait_records(33);
    let reason = waits(&walpost, &secret, 2);
    assert!(reason.to_lowercase().contains("authori"), "{reason}");
    scene.kafka.allow("alice", &secret);
    scene.judge_once(35);
    run.wait_says("the topic accepts records again", 60);
    run.assert_alive();
    assert!(!run.says("alice-secret"), "the password is in the log");
}

/// No event and no retry tries the topic: only the metadata can show the new right.
#[test]
fn dead_letters_of_a_visible_topic_are_published_once_write_is_granted() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.create_topic("secret", 1, &[]);
    let secret = scene.topic("secret");
    scene.kafka.allow("alice", &scene.topic("order"));
    scene.kafka.allow_to_see("alice", &secret);
    walpost.log_in_as_alice();
    walpost
        .set("delivery.setup_retry_for", "8s")
        .set("dead_letters.retry_after", vec!["1h".to_owned()]);
    let mut run = scene.started(&walpost);
    for _ in 0..2 {
        scene.insert_row(&[("aggregate_type", "'secret'"), ("aggregate_id", "'s'")]);
    }
    scene.wait_confirmed(60);
    run.wait_says("are stored as dead letters", 15);
    assert!(!run.says("the topic accepts records again"));
    scene.kafka.allow("alice", &secret);
    // Sooner than a trial would come.
    run.wait_says("the topic accepts records again", 15);
    let open = "SELECT count(*) FROM walpost.dead_letter WHERE status <> 'resolved'";
    until("both are published", 100, || {
        (scene.sql.value(open)? == "0").then_some(())
    });
    scene.judge_once(2);
    run.assert_alive();
}

#[test]
fn rows_of_a_topic_deleted_under_it_wait_until_it_is_there_again() {
    let scene = Scene::new();
    let walpost = scene.ready(2);
    scene.create_topic("gone", 2, &[]);
    let mut run = scene.started(&walpost);
    let gone = |count: u64| {
        for _ in 0..count {
            scene.insert_row(&[("aggregate_type", "'gone'"), ("aggregate_id", "'g'")]);
        }
    };
    gone(3);
    scene.insert("a", 3);
    scene.wait_confirmed(60);
    // What the deleted topic held is nobody's any more.
    scene
        .sql
        .run("DELETE FROM public.outbox WHERE aggregate_type = 'gone'");
    let topic = scene.topic("gone");
    scene.kafka.delete(std::slice::from_ref(&topic));
    until("the topic is gone", 60, || {
        (!scene.kafka.exists(&topic)).then_some(())
    });
    gone(20);
    scene.insert("a", 50);
    scene.wait_records(53);
    until("the rows wait, named", 60, || {
        let waiting = walpost.api_status()["waiting_topics"].clone();
        (waiting[0]["topic"] == topic.as_str() && waiting[0]["rows"] == 20).then_some(())
    });
    scene.kafka.create(&topic, 2, &[]);
    scene.judge(73);
    run.assert_alive();
}

#[test]
fn rows_that_waited_for_a_deleted_topic_go_by_its_new_number_of_partitions() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("d", 1);
    scene.wait_confirmed(60);
    let topic = scene.topic("order");
    scene.kafka.delete(std::slice::from_ref(&topic));
    until("the topic is gone", 60, || {
        (!scene.kafka.exists(&topic)).then_some(())
    });
    scene.insert("d", 5);
    run.wait_says("the topic does not exist", 60);
    scene.kafka.create(&topic, 2, &[]);
    let records = scene.kafka.wait(&topic, 5, 60);
    // Of two partitions, "d" belongs to the second.
    assert!(records.iter().all(|record| record.partition == 1));
}

#[test]
fn a_key_moves_to_an_added_partition_under_a_running_publisher() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.set("kafka.properties.topic.metadata.refresh.interval.ms", 500);
    let _run = scene.started(&walpost);
    scene.insert("d", 1);
    scene.wait_records(1);
    scene.kafka.grow(&scene.topic("order"), 2);
    // Of two partitions, "d" belongs to the second.
    until("a record is in the new partition", 60, || {
        scene.insert("d", 1);
        let records = scene.records();
        records
            .iter()
            .any(|record| record.partition == 1)
            .then_some(())
    });
}

#[test]
fn a_standby_is_healthy_only_if_kafka_lets_it_in() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let _run = scene.started(&walpost);
    let (mut refused, mut welcome) = (walpost.twin(), walpost.twin());
    refused.log_in_as_alice();
    welcome.log_in_as_alice();
    refused.set("kafka.properties.sasl.password", "wrong");
    let mut runs = [refused.start(), welcome.start()];
    runs.iter_mut().for_each(|run| run.wait_says("standby", 60));
    until("the one that can log in is healthy", 60, || {
        (welcome.get("/ready?standby=ok")?.0 == 200).then_some(())
    });
    let (code, body) = until("the other one is a standby", 60, || {
        let (_, reason) = refused.get("/ready")?;
        reason.contains("standby").then_some(())?;
        refused.get("/ready?standby=ok")
    });
    assert!(
        code == 503 && body.contains("no broker has answered"),
        "{body}"
    );
}

/// The simulator's model says that this may happen. The client can refresh its metadata by itself at any moment, so an
/// attempt may miss it.
#[test]
fn a_producer_goes_on_as_before_when_its_topic_grows_or_is_created_again() {
    let way = Breakable::take();
    until("a producer goes on as before", 60, || {
        let topic = format!("it{}.order", &uuid()[..8]);
        let seen = grow_and_create_again(&way, &topic);
        way.kafka().delete(&[topic]);
        seen.inspect_err(|instead| println!("{instead}")).ok()
    });
}

/// The error tells what the producer did instead of going on as before.
fn grow_and_create_again(way: &Breakable, topic: &str) -> anyhow::Result<()> {
    let (kafka, limit) = (way.kafka(), Duration::from_secs(60));
    let create = |partitions| {
        kafka.create(topic, partitions, &[]);
        // An error of a partition that is not there yet would make the producer refresh.
        until("the topic is empty", 60, || {
            (kafka.count(topic)? == 0).then_some(())
        });
    };
    create(1);
    let producer: FutureProducer = ClientConfig::new()
        .set("bootstrap.servers", &kafka.brokers)
        .set("enable.idempotence", "true")
        .set("partitioner", "murmur2")
        .set("message.timeout.ms", "60000")
        .create()?;
    // Of two partitions, "a" belongs to the first and "d" to the second.
    let arrives = |key: &str, wanted: i32| {
        let record = FutureRecord::to(topic).key(key).payload("{}");
        let sent = block_on(producer.send(record, limit));
        let partition = sent.map_err(|(error, _)| error)?.partition;
        ensure!(partition == wanted, "{key} is in partition {partition}");
        Ok(())
    };
    arrives("d", 0)?;
    kafka.grow(topic, 2);
    arrives("d", 0)?;
    producer.client().fetch_metadata(Some(topic), limit)?;
    arrives("d", 1)?;

    let (known, _) = way.batches(topic).first(0).expect("a batch");
    kafka.delete(&[topic.to_owned()]);
    until("the topic is gone", 60, || {
        (!kafka.exists(topic)).then_some(())
    });
    create(2);
    arrives("a", 0)?;
    // The old partition had its numbers 0 and 1.
    let first = way.batches(topic).first(0);
    ensure!(first == Some((known, 2)), "{first:?} follows {known}");
    Ok(())
}

#[test]
fn rows_of_a_topic_forbidden_under_it_wait_until_it_is_allowed_again() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    scene.create_topic("secret", 1, &[]);
    let secret = scene.topic("secret");
    scene.kafka.allow("alice", &scene.topic("order"));
    scene.kafka.allow("alice", &secret);
    walpost.log_in_as_alice();
    let mut run = scene.started(&walpost);
    let hide = |count: u64| {
        for _ in 0..count {
            scene.insert_row(&[("aggregate_type", "'secret'"), ("aggregate_id", "'s'")]);
        }
    };
    hide(3);
    scene.insert("a", 3);
    scene.wait_confirmed(60);
    scene.kafka.forbid("alice", &secret);
    hide(20);
    scene.insert("a", 50);
    scene.wait_records(53);
    until("the rows wait, named", 60, || {
        let waiting = walpost.api_status()["waiting_topics"].clone();
        (waiting[0]["topic"] == secret.as_str() && waiting[0]["rows"] == 20).then_some(())
    });
    scene.kafka.allow("alice", &secret);
    scene.judge(76);
    run.assert_alive();
}

#[test]
fn rows_of_a_topic_that_stays_missing_end_it_named_after_setup_retry_for() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost
        .set("delivery.setup_retry_for", "6s")
        .set("outbox.on_poison", "stop");
    scene.observe();
    let mut run = scene.started(&walpost);
    scene.insert("a", 5);
    let began = Instant::now();
    let never = scene.insert_row(&[("aggregate_type", "'never'"), ("aggregate_id", "'n'")]);
    scene.insert_row(&[("aggregate_type", "'never'"), ("aggregate_id", "'n'")]);
    let behind = scene.insert("a", 20);
    scene.wait_records(25);
    run.assert_alive();
    let position = scene.positions()[&never];
    let topic = scene.topic("never");
    run.expect_end(5, &[&never, &topic, &position.to_string(), "2 rows"], 60);
    let took = began.elapsed().as_secs();
    assert!((5..15).contains(&took), "waited {took} s");
    let confirmed = scene.confirmed();
    let before = scene.current_lsn();
    assert!(
        confirmed <= position.commit,
        "the slot passed the waiting rows"
    );
    assert!(
        scene.records().iter().any(|r| r.event_id() == behind[19]),
        "rows behind them were not sent"
    );
    // The next start waits as long again, and goes on when the topic is there.
    let mut run = scene.started(&walpost);
    scene.create_topic("never", 1, &[]);
    scene.judge(27);
    assert!(scene.confirmed() >= before);
    run.assert_alive();
}

#[test]
fn what_came_before_a_topic_that_stays_missing_is_confirmed() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost
        .set("delivery.setup_retry_for", "1s")
        .set("outbox.on_poison", "stop");
    scene.observe();
    let mut run = scene.started(&walpost);
    let before = scene.insert("a", 5);
    let never = scene.insert_row(&[("aggregate_type", "'never'")]);
    run.expect_end(5, &[&never], 60);
    assert!(
        scene.confirmed() > scene.positions()[&before[4]].commit,
        "rows before it are not confirmed"
    );
    assert_eq!(scene.records().len(), 5);
}

#[test]
fn two_hundred_topics_at_once() {
    let scene = Scene::new();
    let walpost = scene.walpost();
    walpost.init();
    scene.create_topics((0..200).map(|n| format!("t{n}")));
    let mut run = scene.started(&walpost);
    scene.sql.run(
        "INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 't' || i % 200, 'k' || i % 200, 'T', jsonb_build_object('seq', i) FROM generate_series(1, 4000) i ORDER BY i",
    );
    scene.judge_once(4_000);
    run.assert_alive();
}

/// `/ready` and `status --json` name the topic with its rows; the reason they give.
#[track_caller]
fn waits(walpost: &Walpost, topic: &str, rows: u64) -> String {
    until("/ready names the topic", 60, || {
        let (code, body) = walpost.get("/ready")?;
        (code == 503 && body.contains(topic)).then_some(())
    });
    let status = walpost.command(&["status", "--json"]).expect(0, &[]).json();
    let [waiting] = status["waiting_topics"]
        .as_array()
        .expect("an array")
        .as_slice()
    else {
        panic!("one waiting topic: {status}")
    };
    assert_eq!(
        (waiting["topic"].as_str(), waiting["rows"].as_u64()),
        (Some(topic), Some(rows)),
        "{waiting}"
    );
    let since = waiting["since"].as_str().expect("a time");
    assert!(
        since.parse::<jiff::Timestamp>().is_ok() && since.ends_with('Z'),
        "{since}"
    );
    waiting["reason"].as_str().expect("a reason").to_owned()
}

#[test]
fn a_new_publisher_asks_about_its_topics_together() {
    const TOPICS: u64 = 50;
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let mut walpost = scene.ready(1);
    // Whether a pool is made depends on the machine's load, and each of its producers has requests of its own.
    walpost.set("kafka.max_producers", 1);
    scene.create_topics((1..=TOPICS).map(|number| format!("t{number}")));
    // The missing topic comes first, and holds up no other.
    scene.sql.run(&format!(
        "INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 't' || i, i, 'T', '1' FROM generate_series(0, {TOPICS}) i"
    ));
    way.proxy().count_kafka_requests();
    let _run = scene.started(&walpost);
    scene.kafka.wait(&scene.topic(&format!("t{TOPICS}")), 1, 60);
    let seen = way.proxy().kafka_requests();
    println!("{seen:?}");
    assert!(seen.for_metadata < TOPICS, "{seen:?}");
}
