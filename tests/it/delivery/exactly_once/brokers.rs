//! Clusters that lack a broker.

use super::{DOUBT, expect_next, once, read_through, row_of, wait_for_reason};
use crate::harness::{
    Scene,
    kafka_server::KafkaServer,
    load::{Kind, Load, Plan},
    postgres::Server,
    until,
};

#[test]
#[ignore = "starts three brokers, and two of them twice"]
fn the_coordinator_and_a_leader_are_killed_under_load() {
    let first = KafkaServer::start();
    let (mut coordinator, mut leader) = (first.member(2, 0), first.member(3, 0));
    first.coordinate_at(&[2, 1, 3]);
    let scene = Scene::on(Server::shared(), first.kafka.clone());
    let replicas: &[&[i32]] = &[&[3, 1, 2], &[3, 2, 1], &[1, 2, 3]];
    scene.create_topic_at("order", replicas, &[("min.insync.replicas", "2")]);
    let walpost = once(&scene);
    walpost.init();
    let late = scene.sql.column(&row_of(&scene, "late", "waits"));
    let catch_up = || {
        scene.insert("k", 1);
        let orders = "SELECT event_id FROM outbox WHERE aggregate_type = 'order'";
        read_through(&scene, "order", &scene.sql.column(orders));
    };
    let mut run = walpost.start();
    catch_up();
    let plan = Plan {
        pause: 60,
        ..Plan::default()
    };
    let load = Load::start(&scene, &plan);
    for broker in [&mut coordinator, &mut leader] {
        catch_up();
        broker.kill();
        catch_up();
        // The next publisher needs all receipts, from a cluster that lacks a broker.
        run.kill();
        println!("{}", run.log());
        run = walpost.start();
        catch_up();
        broker.restart();
        assert!(!run.says(DOUBT));
    }
    load.stop_after(&scene, 500);
    catch_up();
    scene.create_topic_at("late", &[&[1]], &[]);
    read_through(&scene, "late", &late);
    scene.judge_once(500);
}

#[test]
#[ignore = "starts a broker twice, and waits 30 s for its coordinator"]
fn a_single_broker_gets_a_coordinator_by_the_printed_settings() {
    let settings = |replicas, in_sync| {
        format!(
            "transaction.state.log.replication.factor={replicas}\n\
             transaction.state.log.min.isr={in_sync}\n"
        )
    };
    // Kafka's defaults.
    let mut broker = KafkaServer::with_settings(&settings(3, 2));
    let scene = Scene::on(Server::shared(), broker.kafka.clone());
    scene.create_topic("order", 1, &[]);
    let walpost = once(&scene);
    walpost.init();
    let mut ids = scene.insert("k", 1);
    let _run = walpost.start();
    let fix = "lower their transaction.state.log.replication.factor";
    walpost.command(&["check"]).expect(3, &[fix]);
    wait_for_reason(&walpost, fix);
    broker.restart_with(&settings(1, 1));
    expect_next(&scene, &mut ids);
    walpost.command(&["check"]).expect(0, &[]);
}

/// A refused record causes an abort, which would discard the records of a commit whose marker was dropped.
#[test]
#[ignore = "starts two brokers, and one of them six times"]
fn two_shards_lose_nothing_in_five_restarts_of_a_partitions_only_broker() {
    let first = KafkaServer::start();
    let mut second = first.second(0);
    first.coordinate_at(&[1]);
    let scene = Scene::on(Server::shared(), first.kafka.clone());
    scene.create_topic_at("order", &[&[2]], &[("max.message.bytes", "200000")]);
    let shards = ["1/2", "2/2"].map(|shard| {
        let mut walpost = once(&scene);
        walpost
            .set("postgres.shard", shard)
            .set("dead_letters.retry_after", Vec::<String>::new())
            .init();
        walpost
    });
    let runs = shards.each_ref().map(|shard| shard.start());
    let plan = Plan {
        pause: 40,
        kinds: &[Kind::Plain, Kind::Multi],
        ..Plan::default()
    };
    let load = Load::start(&scene, &plan);
    let catch_up = || {
        scene.insert("k", 1);
        let good = "SELECT event_id FROM outbox WHERE aggregate_id NOT LIKE 'refused%'";
        let ids = scene.sql.column(good);
        (read_through(&scene, "order", &ids).len(), ids.len())
    };
    for round in 1..=5 {
        catch_up();
        if round % 2 == 0 {
            second.kill();
        } else {
            second.stop();
        }
        // Several keys, for both shards. They are among the first records after the restart.
        for key in 0..4 {
            scene
                .sql
                .run(&scene.rows(&format!("refused-{round}-{key}"), 1, 300_000));
        }
        second.restart();
        until("the records are refused", 240, || {
            (scene.sql.number("SELECT count(*) FROM walpost.dead_letter") == 4 * round)
                .then_some(())
        });
    }
    load.stop();
    let (records, events) = catch_up();
    // Each first start announces one.
    let doubts: usize = runs
        .iter()
        .map(|run| run.log().matches(DOUBT).count() - 1)
        .sum();
    println!("{events} events, {records} records, {doubts} doubts");
    assert!(records == events || doubts > 0);
}
