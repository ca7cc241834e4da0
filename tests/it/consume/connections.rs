//! The connections that the topics of a consumer share.

use futures_util::future::join_all;

use super::{FUNCTION, Shop, http::Receiver, send};
use crate::{
    harness::{Scene, always, block_on, kafka::Kafka, postgres::Cluster, sql::Sql, until},
    manual::resources::{assert_web_ui_takes_two_connections, configure_token},
};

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
    lock_inbox(shop)
}

fn lock_inbox(shop: &Shop) -> Sql {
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

#[track_caller]
fn assert_blocked_connections(shop: &Shop, blocked: i64, others: i64) {
    let sql = &shop.scene.sql;
    let is_within_limit = || sql.number(SESSIONS) <= blocked + others;
    until(format_args!("{blocked} connections wait"), 120, || {
        let waiting = sql.number(&format!("{SESSIONS} AND wait_event = 'relation'"));
        (waiting >= blocked && is_within_limit()).then_some(())
    });
    always("no further connection opens", 1, is_within_limit);
}

#[test]
fn the_pool_has_three_connections_for_each_worker() {
    let mut shop = Shop::new(1);
    let _locker = add_blocked_topics(&mut shop, 17, &format!("{FUNCTION}\nworkers = 5"));
    let _run = shop.consume();
    assert_blocked_connections(&shop, 15, 1);
}

#[test]
fn a_topic_takes_one_connection_for_each_worker_and_two_for_the_web_ui() {
    let mut shop = Shop::with(8, &format!("{FUNCTION}\nworkers = 2\ntimeout = '10m'"));
    configure_token(&mut shop.walpost);
    for partition in 0..8 {
        shop.send_to(partition, &partition.to_string(), Some("{}"));
    }
    let _locker = lock_inbox(&shop);
    let _run = shop.consume();
    // The others serve maintenance and the poll.
    assert_blocked_connections(&shop, 2, 2);
    assert_web_ui_takes_two_connections(&shop.scene, &shop.walpost);
}

#[test]
fn a_consumer_that_starts_on_a_read_only_database_goes_on_once_it_can_write() {
    let shop = Shop::new(1);
    let set_read_only = |value| {
        shop.scene
            .publisher_setting("default_transaction_read_only", value)
    };
    // The first start writes on the maintenance connection, and the second only in its take-over.
    for (event, effects) in [("1", &["1"][..]), ("2", &["1", "2"])] {
        set_read_only("on");
        shop.send(event, "a", "{}");
        let mut run = shop.consume();
        run.wait_says("25006", 60);
        set_read_only("off");
        shop.wait_effects(effects);
        run.stop(0);
    }
}
