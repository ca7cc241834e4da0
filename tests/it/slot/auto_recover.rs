//! With `auto_recover`, a publisher replaces a slot that the server has lost, and no other.

use crate::harness::{
    Scene, Walpost, kafka::Kafka, kafka_server::Breakable, postgres::Cluster, sql::Sql, until,
};

fn automatic(scene: &Scene) -> Walpost {
    let mut walpost = scene.ready(1);
    walpost.set("postgres.auto_recover", true);
    walpost.exits_on_stop = false;
    walpost
}

fn logged_recoveries(scene: &Scene) -> i64 {
    scene
        .sql
        .number("SELECT count(*) FROM walpost.audit_log WHERE verb = 'auto-recover'")
}

fn wait_reason(walpost: &Walpost, words: &str) {
    until(format_args!("the reason has {words:?}"), 60, || {
        let (_, answer) = walpost.get("/ready")?;
        answer.contains(words).then_some(())
    });
}

#[test]
fn a_promotion_needs_no_operator_but_a_copy_and_a_dropped_slot_do_on_every_version() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = automatic(&scene);
    let mut run = scene.started(&walpost);
    scene.insert("a", 3);
    scene.wait_confirmed(60);
    run.stop(0);
    scene.insert("a", 3);
    cluster.fail_over(Some(&scene.tag));
    scene.insert("a", 3);

    let mut of_copy = walpost.twin();
    of_copy.exits_on_stop = false;
    let (_, port) = scene.server.address();
    of_copy.set(
        "postgres.url",
        scene.server.url_at("localhost", port, &scene.tag),
    );
    let mut run = of_copy.start();
    wait_reason(&of_copy, "may be a copy");
    run.stop(4);

    let mut run = scene.started(&walpost);
    scene.judge(9);
    assert!(!run.says("may be lost"), "{}", run.log());
    assert_eq!(logged_recoveries(&scene), 1);
    until("the recovery is counted", 60, || {
        (walpost.metric("walpost_auto_recoveries_total", "")? == 1.0).then_some(())
    });
    walpost
        .command(&["status"])
        .expect(0, &["automatically, after a promotion"]);

    run.stop(0);
    scene.drop_slot();
    let _run = walpost.start();
    wait_reason(&walpost, "no promotion explains");
    assert!(scene.slot().is_none());
}

#[test]
fn an_invalidated_slot_waits_for_a_broker_and_an_interrupted_recovery_goes_on() {
    let cluster = Cluster::start("max_slot_wal_keep_size = 1MB");
    let way = Breakable::take();
    let scene = Scene::on(cluster.server.clone(), way.kafka()).by(&way);
    let walpost = automatic(&scene);
    scene.insert("a", 3);
    until("the slot is lost", 60, || {
        scene.noise(&scene.sql, 1);
        scene.sql.run("SELECT pg_switch_wal(); CHECKPOINT");
        scene
            .sql
            .value("SELECT 1 FROM pg_replication_slots WHERE wal_status = 'lost'")
    });
    cluster.set("max_slot_wal_keep_size", "'-1'");
    way.proxy().refuse();
    let mut run = walpost.start();
    wait_reason(&walpost, "once a broker answers");
    assert_eq!(logged_recoveries(&scene), 0);

    // A new slot waits for this transaction.
    let application = Sql::new(scene.server.superuser(&scene.tag));
    application.run(&format!("BEGIN; {}", scene.rows("b", 1, 0)));
    way.proxy().forward();
    until("the slot is being created", 60, || {
        scene.sql.value(
            "SELECT 1 FROM pg_replication_slots WHERE active AND confirmed_flush_lsn IS NULL",
        )
    });
    run.kill();
    application.run("COMMIT");
    let _run = scene.started(&walpost);
    scene.judge(4);
    assert_eq!(logged_recoveries(&scene), 1);
}

#[test]
fn check_fails_if_a_recovery_would_miss_rows() {
    let scene = Scene::new();
    let mut walpost = automatic(&scene);
    // Each connection reports its statistics when it ends.
    let application = |statement: &str| Sql::new(scene.server.superuser(&scene.tag)).run(statement);
    application(&scene.rows("a", 3, 0));
    application("DELETE FROM outbox WHERE seq = 1");
    until("the delete is counted", 60, || {
        scene
            .sql
            .value("SELECT 1 FROM pg_stat_user_tables WHERE relname = 'outbox' AND n_tup_del > 0")
    });
    walpost
        .command(&["check"])
        .expect(0, &["the application deletes its rows"]);
    application("DELETE FROM outbox WHERE seq = 3");
    walpost
        .command(&["check"])
        .expect(3, &["deletes its newest rows"]);

    walpost.set("outbox.messages", true);
    walpost
        .command(&["check"])
        .expect(2, &["auto_recover", "`messages`"]);
}
