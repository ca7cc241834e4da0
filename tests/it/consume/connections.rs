//! The connections that the topics of a consumer share.

use futures_util::future::join_all;

use super::{FUNCTION, Shop, http::Receiver, send};
use crate::harness::{Scene, block_on, kafka::Kafka, postgres::Cluster, sql::Sql, until};

const SESSIONS: &str = "SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND application_name LIKE 'walpost:consume:%'";

/// Adds topics with one event each. Returns a session whose lock lets no event commit.
fn add_blocked_topics(shop: &mut Shop, count: usize, handler: &str) -> Sql {
    let mut topics = Vec::new();
    for kind in (0..count).map(|number| format!("t{number}")) {
        shop.scene.create_topic(&kind, 1, &[]);
        topics.push(shop.scene.topic(&kind));
    }
    let events = topics
        .iter()
        .map(|it| send(&shop.producer, it, "1", "a", "{}"));
    block_on(join_all(events));
    shop.configure(&format!("{handler}\ntopics = {topics:?}\ntimeout = '10m'"));
    let locker = Sql::new(shop.scene.server.superuser(&shop.scene.tag));
    locker.run("BEGIN; LOCK walpost.inbox IN SHARE MODE");
    locker
}

#[test]
fn many_topics_take_thirteen_connections_when_busy_and_two_when_idle() {
    let mut shop = Shop::new(1);
    let locker = add_blocked_topics(&mut shop, 14, FUNCTION);
    let sql = &shop.scene.sql;
    let mut run = shop.consume();
    until("the whole pool waits", 120, || {
        (sql.number(&format!("{SESSIONS} AND wait_event = 'relation'")) >= 12).then_some(())
    });
    locker.run("COMMIT");
    until(
        "all events are applied, and the pool has shrunk",
        120,
        || {
            let sessions = sql.number(SESSIONS);
            assert!(sessions <= 13, "{sessions} connections");
            (shop.effects().len() == 14 && sessions <= 2).then_some(())
        },
    );
    run.stop(0);
}

#[test]
fn topics_share_the_connections_that_the_role_may_open() {
    let cluster = Cluster::start("max_connections = 20");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut shop = Shop::on(scene, 1, "earliest", &format!("{FUNCTION}\nworkers = 9"));
    let checked = shop.walpost.command(&["check"]);
    checked.expect(0, &["11 connections, more than half"]);
    shop.scene.sql.run("ALTER ROLE walpost CONNECTION LIMIT 3");
    let checked = shop.walpost.command(&["check"]);
    checked.expect(0, &["may open only 3"]);

    let (_receiver, url) = Receiver::start();
    let locker = add_blocked_topics(&mut shop, 4, &format!("handler = 'http'\nurl = '{url}'"));
    let mut run = shop.consume();
    run.wait_says("share those that exist", 120);
    locker.run("COMMIT");
    until("each topic is read", 120, || {
        (shop.scene.sql.number("SELECT count(*) FROM walpost.inbox") == 4).then_some(())
    });
    shop.walpost.wait_ready();
    run.stop(0);
}
