//! Events go on beside other producers, on a slow link, and behind refused ones.

use super::{DOUBT, Receipts, client, expect_next, once, read_through, row_of};
use crate::harness::{Scene, kafka_server::Breakable, until};

#[test]
fn another_producers_open_transaction_holds_up_neither_a_shard_nor_its_slot() {
    let scene = Scene::new();
    // Shards need row filters.
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        return;
    }
    scene.create_topic("order", 1, &[]);
    scene.create_topic("free", 1, &[]);
    let slots = ["_shard_1_of_2", "_shard_2_of_2"];
    let _receipts = slots.map(|suffix| Receipts::of(&scene, suffix));
    let shards = ["1/2", "2/2"].map(|shard| {
        let mut walpost = once(&scene);
        walpost.set("postgres.shard", shard).init();
        walpost
    });
    let stranger = client::patient_producer(&scene.brokers, &scene.tag);
    client::begin_with(&stranger, &scene.topic("order"), "open");
    let write = |kind| {
        let rows = (0..12).map(|key| row_of(&scene, kind, &format!("key-{key}")));
        scene.sql.column(&rows.collect::<Vec<_>>().join("; "))
    };
    let mut hidden = Vec::new();
    let mut free = Vec::new();
    for is_first in [true, false] {
        let runs = shards.each_ref().map(|shard| shard.start());
        hidden.extend(write("order"));
        free.extend(write("free"));
        assert_eq!(read_through(&scene, "free", &free).len(), free.len());
        let end = scene.current_lsn();
        until("both slots pass the hidden events", 60, || {
            let slot = |suffix| scene.slot_named(&format!("{}{suffix}", scene.tag));
            let has_passed = |suffix| slot(suffix).is_some_and(|it| it.confirmed >= end);
            slots.into_iter().all(has_passed).then_some(())
        });
        for mut run in runs {
            run.kill();
            assert_eq!(run.says(DOUBT), is_first);
        }
    }
    // This aborts the open transaction.
    client::producer(&scene.brokers, &scene.tag);
    assert_eq!(read_through(&scene, "order", &hidden).len(), hidden.len());
}

#[test]
fn a_backlog_arrives_on_a_link_that_cannot_carry_it_within_one_timeout() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let _receipts = Receipts::of(&scene, "");
    scene.create_topic("order", 1, &[]);
    let mut walpost = once(&scene);
    walpost
        .set("kafka.properties.transaction.timeout.ms", 8000)
        .init();
    let mut ids = scene.sql.column(&scene.rows("k", 30, 50_000));
    way.proxy().throttle(150_000);
    let _run = walpost.start();
    expect_next(&scene, &mut ids);
    // The brokers look for expired transactions only now and then, so a single one might have passed.
    let offsets = scene.kafka.count(&scene.topic("order")).expect("the end");
    assert!(offsets >= ids.len() as i64 + 4, "only {offsets} offsets");
}

#[test]
fn a_run_of_events_without_a_key_for_a_compacted_topic_costs_few_producers() {
    let scene = Scene::new();
    let _receipts = Receipts::of(&scene, "");
    scene.create_topic("order", 1, &[("cleanup.policy", "compact")]);
    let walpost = once(&scene);
    walpost.init();
    let _run = walpost.start();
    let keyless = scene.row(&[("aggregate_id", "NULL")]);
    scene.sql.run(&vec![keyless.as_str(); 300].join("; "));
    let mut ids = Vec::new();
    expect_next(&scene, &mut ids);
    scene.wait_confirmed(60);
    let refused = "SELECT count(*) FROM walpost.dead_letter WHERE error_code = 'INVALID_RECORD'";
    assert_eq!(scene.sql.number(refused), 300);
    let producers = walpost.metric("walpost_restarts_total", "producer");
    assert!(producers.is_some_and(|count| count <= 5.0), "{producers:?}");
}

#[test]
fn a_changed_id_is_a_doubt_and_repeated_fences_name_its_key() {
    let scene = Scene::new();
    let _receipts = Receipts::of(&scene, "");
    scene.create_topic("order", 1, &[]);
    let mut walpost = once(&scene);
    walpost.init();
    let mut run = walpost.start();
    let mut ids = Vec::new();
    expect_next(&scene, &mut ids);
    run.stop(0);

    let key = "delivery.transactional_id";
    let run = walpost.set(key, "team.{database}.{slot}").start();
    expect_next(&scene, &mut ids);
    assert!(run.says(DOUBT) && run.says("transactional id has changed"));
    for _ in 0..3 {
        scene.wait_confirmed(60);
        assert!(!run.says(key));
        client::producer(&scene.brokers, &format!("team.{0}.{0}", scene.tag));
        expect_next(&scene, &mut ids);
    }
    assert!(run.says(key), "{}", run.log());
}

#[test]
#[ignore = "each of its many round trips takes seconds"]
fn a_broker_that_answers_more_slowly_than_the_first_timeouts_is_not_dead() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let _receipts = Receipts::of(&scene, "");
    scene.create_topic("order", 1, &[]);
    let walpost = once(&scene);
    walpost.init();
    let mut ids = scene.insert("k", 1);
    way.proxy().delay(3000);
    let _run = walpost.start();
    scene.wait_confirmed(400);
    way.proxy().forward();
    expect_next(&scene, &mut ids);
}
