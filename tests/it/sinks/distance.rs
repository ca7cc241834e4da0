//! A distant broker, for which a publisher has several producers.

use crate::harness::{
    Scene,
    kafka_server::{Breakable, KafkaServer},
    postgres::Server,
    until,
};

#[test]
fn several_producers_send_each_event_once_and_learn_of_added_partitions() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let mut walpost = scene.ready(4);
    walpost.set("kafka.max_producers", 3);
    walpost.set("kafka.properties.topic.metadata.refresh.interval.ms", 500);
    scene.observe();
    way.proxy().delay(10);
    let mut run = scene.started(&walpost);
    let insert = |prefix: &str| {
        let rows = (0..20).map(|key| scene.rows(&format!("{prefix}{key}"), 10, 20));
        scene.sql.run(&rows.collect::<Vec<_>>().join(";"));
        200
    };
    let mut count = 0;
    until("there are three producers", 60, || {
        count += insert("a");
        run.says("among several producers").then_some(())
    });
    count += insert("a");
    scene.judge_once(count);

    scene.kafka.grow(&scene.topic("order"), 8);
    until("each producer has sent to a new partition", 60, || {
        count += insert("b");
        let records = scene.records();
        let has_record = |partition| records.iter().any(|it| it.partition == partition);
        (4..8).all(has_record).then_some(())
    });
    scene.wait_records(count);
    run.stop(0);
    assert_eq!(run.log().matches("among several producers").count(), 1);
    assert!(
        run.says("producers=3") || run.says("\"producers\":3"),
        "{}",
        run.log()
    );
}

/// Inserts events for every partition, and returns their number.
fn be_busy(scene: &Scene) -> usize {
    let rows = (0..40).map(|key| scene.rows(&format!("a{key}"), 5, 20));
    scene.sql.run(&rows.collect::<Vec<_>>().join(";"));
    200
}

#[test]
fn the_working_producer_stays_if_the_broker_admits_no_other() {
    let way = Breakable::take();
    let scene = Scene::behind(&way);
    let walpost = scene.ready(8);
    scene.observe();
    way.proxy().delay(10);
    let mut run = scene.started(&walpost);
    let mut count = scene.insert("first", 1).len();
    scene.wait_confirmed(60);
    way.proxy().limit_connections(0);
    until("the new producers have failed", 90, || {
        count += be_busy(&scene);
        scene.wait_confirmed(60);
        run.says("the present ones stay").then_some(())
    });
    count += be_busy(&scene);
    scene.judge_once(count);
    run.stop(0);
    assert!(!run.says("among several producers"), "{}", run.log());
    assert!(run.says("raise that limit"), "{}", run.log());
}

#[test]
fn a_broker_that_admits_only_some_producers_gets_one_again() {
    // On a shared broker, another test could delete the topic by which the process tests the connection.
    let (broker, proxies) = KafkaServer::proxied(1);
    let mut scene = Scene::on(Server::shared(), broker.kafka.clone());
    let proxy = &proxies[0];
    scene.brokers = proxy.address();
    let walpost = scene.ready(8);
    scene.observe();
    proxy.delay(10);
    proxy.count_kafka_requests();
    let mut run = scene.started(&walpost);
    let mut count = 0;
    until("there are several producers", 60, || {
        count += be_busy(&scene);
        run.says("among several producers").then_some(())
    });
    scene.wait_confirmed(60);
    proxy.count_kafka_requests();
    proxy.limit_connections(6);
    proxy.reset();
    // No more events follow, so nothing is acknowledged while the publisher decides.
    count += be_busy(&scene);
    run.wait_says("producers can connect to broker", 90);
    scene.judge_once(count);
    assert_eq!(proxy.kafka_requests().for_all_topics, 0);
    run.stop(0);
}
