//! What a consumer of many topics takes from Kafka, counted at a proxy.

use std::{net::ToSocketAddrs as _, time::Instant};

use super::{FUNCTION, Shop};
use crate::harness::{
    Scene,
    kafka_server::{Breakable, KafkaServer},
    postgres::Server,
    proxy::Proxy,
    services, until,
};

const TOPICS: u64 = 10;

/// Only walpost uses the proxy.
fn shop_of_many_topics(scene: Scene, proxy: &Proxy) -> Shop {
    let more = Vec::from_iter((1..TOPICS).map(|n| scene.topic(&format!("t{n}"))));
    for number in 1..TOPICS {
        scene.create_topic(&format!("t{number}"), 1, &[]);
    }
    let mut shop = Shop::on(
        scene,
        1,
        "earliest",
        &format!("{FUNCTION}\ntopics = {more:?}"),
    );
    shop.walpost.set("kafka.brokers", proxy.address());
    proxy.count_kafka_requests();
    shop
}

#[test]
fn an_idle_consumer_keeps_its_connections_and_repeats_no_commit() {
    // On a shared broker, another test could delete the topic by which the process tests the connection.
    let (broker, proxies) = KafkaServer::proxied(1);
    let scene = Scene::on(Server::shared(), broker.kafka.clone());
    let proxy = &proxies[0];
    let mut shop = shop_of_many_topics(scene, proxy);
    // Each topic is then compared every five seconds, instead of once a minute.
    shop.walpost.set("http.not_ready_after", "5s");
    shop.walpost
        .set("kafka.properties.session.timeout.ms", "45000");
    let mut run = shop.consume();
    shop.walpost.wait_ready();
    until("the groups have offsets", 60, || {
        (proxy.kafka_requests().offset_commits >= TOPICS).then_some(())
    });

    proxy.count_kafka_requests();
    let idle = until("each topic was compared three times", 60, || {
        let seen = proxy.kafka_requests();
        (seen.offset_lookups >= 3 * 2 * TOPICS).then_some(seen)
    });
    assert_eq!(idle.for_all_topics, 0, "{idle:?}");
    assert!(idle.connections <= 2, "{idle:?}");
    assert!(idle.offset_commits <= TOPICS, "{idle:?}");
    run.stop(0);

    // A client connects to the configured address, to the advertised one, and to its group's coordinator.
    for (command, most) in [("status", 4), ("check", 10)] {
        proxy.count_kafka_requests();
        shop.walpost.command(&[command]).expect(0, &[]);
        let seen = proxy.kafka_requests();
        assert!(
            (1..=most).contains(&seen.connections),
            "{command}: {seen:?}"
        );
        assert!(seen.offset_lookups < TOPICS, "{command}: {seen:?}");
    }
}

#[test]
fn a_consumer_finds_the_last_brokers_after_its_connections_broke_while_the_configured_address_is_down()
 {
    let way = Breakable::take();
    let advertised = way.proxy();
    let configured = Proxy::new(advertised.address().parse().unwrap());
    let scene = Scene::on(Server::shared(), way.kafka());
    let mut shop = Shop::on(scene, 1, "earliest", FUNCTION);
    shop.walpost.set("kafka.brokers", configured.address());
    let mut run = shop.consume();
    shop.send("1", "a", "{}");
    shop.wait_effects(&["1"]);
    shop.walpost.wait_ready();

    configured.refuse();
    advertised.refuse();
    run.wait_says("no answer for", 60);
    advertised.forward();
    shop.send("2", "a", "{}");
    shop.wait_effects(&["1", "2"]);
    until("it is ready again", 120, || {
        (shop.walpost.ready() == Some(200)).then_some(())
    });
    run.stop(0);
}

#[test]
fn topics_do_not_multiply_the_logins_with_a_wrong_password() {
    let mut broker = services::setting("KAFKA_SASL_BROKERS")
        .to_socket_addrs()
        .unwrap();
    let proxy = Proxy::new(broker.find(|it| it.is_ipv4()).unwrap());
    let mut shop = shop_of_many_topics(Scene::new(), &proxy);
    for (name, value) in [
        ("security.protocol", "SASL_PLAINTEXT"),
        ("sasl.mechanism", "PLAIN"),
        ("sasl.username", "alice"),
        ("sasl.password", "expired"),
    ] {
        shop.walpost.set(&format!("kafka.properties.{name}"), value);
    }
    let began = Instant::now();
    let mut run = shop.consume();
    run.wait_says("Invalid username or password", 60);
    let logins = proxy.kafka_requests().connections;
    let seconds = began.elapsed().as_secs() + 1;
    assert!(logins <= 12 * seconds, "{logins} logins in {seconds} s");
    drop(run);

    // It names the cause, and does not wait for each topic.
    proxy.count_kafka_requests();
    shop.walpost
        .command(&["status"])
        .expect(0, &["Invalid username or password"]);
    let logins = proxy.kafka_requests().connections;
    assert!(logins <= 6 * TOPICS, "{logins}");
}
