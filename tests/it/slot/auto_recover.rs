//! With `auto_recover`, a publisher replaces a slot that the server has lost, and no other.

use crate::harness::{
    Scene, Walpost,
    kafka::Kafka,
    kafka_server::Breakable,
    postgres::{Cluster, Pair},
    sql::Sql,
    until,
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

    let mut run = walpost.start();
    // The new slot stands beyond the gap before the backfill has published it.
    walpost.wait_ready();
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
    walpost
        .command(&["status"])
        .expect(4, &["no promotion explains"]);
    assert!(scene.slot().is_none());
}

/// Returns a scene on a primary with a standby, and its initialised configuration, which lists both.
fn on_pair() -> (Pair, Scene, Walpost) {
    let pair = Pair::new(Cluster::start(""));
    let scene = Scene::on(pair.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    walpost.set("postgres.url", pair.url(&scene.tag));
    walpost.exits_on_stop = false;
    (pair, scene, walpost)
}

#[test]
fn the_way_back_is_as_quiet_as_the_way_there_and_promotions_have_no_limit() {
    let (mut pair, scene, mut walpost) = on_pair();
    walpost.set("postgres.auto_recover", true);
    let run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(1);
    for promotions in 1..=4 {
        pair.switch_over(|| ());
        scene.insert("a", 1);
        until("the slot is recovered", 60, || {
            (logged_recoveries(&scene) == promotions).then_some(())
        });
        walpost.wait_ready();
        // Only a stream moves the new slot past this event, so the backfill has ended by then.
        scene.insert("a", 1);
        scene.wait_confirmed(60);
    }
    scene.judge(9);
    assert!(run.says("predates the last recovery"), "{}", run.log());
    walpost.wait_ready();
    let status = walpost.command(&["status"]).expect(0, &["recovered"]);
    for text in [run.log(), status.out + &status.err] {
        for words in ["walpost recover", "be lost", "not published", "unverified"] {
            assert!(!text.contains(words), "{words:?} in:\n{text}");
        }
    }
}

#[test]
fn without_the_setting_a_stale_slot_is_read_until_it_fails_and_then_needs_recover() {
    let (mut pair, scene, walpost) = on_pair();
    scene.sql.run("CREATE TABLE orders (id int)");
    scene.archive();
    let publish = || {
        let mut run = walpost.start();
        run.wait_says("replication started", 60);
        run.stop(0);
    };
    publish();
    pair.switch_over(|| ());
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    publish();
    // Only the former primary's slot will have this event.
    scene.insert("a", 1);
    scene.sql.run("DELETE FROM outbox");
    scene.sql.run("INSERT INTO orders VALUES (1)");
    scene.sql.run("ALTER TABLE orders ADD note text");
    scene.insert("a", 2);
    // VACUUM then need not wait for this server's slot to advance.
    scene.drop_slot();
    let written = scene.sql.number("SELECT pg_current_xact_id()");
    until(
        "no snapshot keeps the old rows of the catalogue",
        60,
        || {
            scene.sql.value(&format!(
            "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_activity WHERE backend_xmin::text::bigint < {written})"
        ))
        },
    );
    scene.sql.run("VACUUM pg_class");
    pair.switch_over(|| ());

    let _run = walpost.start();
    wait_reason(&walpost, "cannot be decoded");
    assert_eq!(scene.records().len(), 1);
    walpost
        .command(&["status"])
        .expect(4, &["cannot be decoded", "walpost recover"]);
    walpost
        .command(&["recover", "--detach"])
        .expect(4, &["--assume-rows-kept"]);
    walpost
        .command(&["recover", "--detach", "--assume-rows-kept"])
        .expect(0, &[]);
    walpost.wait_ready();
    scene.judge(3);
}

#[test]
fn a_quiet_transaction_in_the_gap_needs_an_operator() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = automatic(&scene);
    scene.started(&walpost).stop(0);
    let quiet = scene.rows("restored", 3, 0);
    scene
        .sql
        .run(&format!("BEGIN; SELECT walpost.quiet(); {quiet}; COMMIT"));
    cluster.fail_over(Some(&scene.tag));
    let gap = scene.insert("a", 1);

    let _run = walpost.start();
    wait_reason(&walpost, "called walpost.quiet()");
    assert!(scene.slot().is_none());
    let answer = ["recover", "--detach", "--doubtful-rows", "skip"];
    walpost.command(&answer).expect(0, &[]);
    assert_eq!(scene.wait_records(1)[0].event_id(), gap[0]);
}

#[test]
fn a_promoted_standby_is_not_recovered_while_the_primary_lives() {
    let mut primary = Cluster::start("");
    let scene = Scene::on(primary.server.clone(), Kafka::shared());
    let mut walpost = automatic(&scene);
    let mut standby = primary.standby();
    let user = scene.server.publisher_name();
    let password = scene.server.publisher_password();
    let [first, second] = [&standby, &primary].map(|it| it.server.socket_address());
    let tag = &scene.tag;
    walpost.set(
        "postgres.url",
        format!("postgres://{user}:{password}@{first},{second}/{tag}?target_session_attrs=primary"),
    );
    for (level, code, words) in [
        ("'replica'", 3, "its wal_level is replica"),
        ("'logical'", 0, "`auto_recover` publishes the missed rows"),
    ] {
        standby.set("wal_level", level);
        standby.stop();
        standby.restart();
        walpost.command(&["check", "--all"]).expect(code, &[words]);
    }
    let on_standby = Sql::new(standby.server.superuser(tag));
    scene.started(&walpost).stop(0);
    until("the standby has the take-over", 60, || {
        on_standby.value("SELECT 1 FROM walpost.timeline WHERE hosts IS NOT NULL")
    });
    on_standby.run("ALTER SYSTEM SET synchronous_standby_names = 'former'");
    on_standby.run("SELECT pg_reload_conf()");
    walpost
        .command(&["check"])
        .expect(0, &["its own synchronous_standby_names is set"]);
    standby.set("synchronous_standby_names", "''");

    on_standby.run("SELECT pg_promote()");
    let mut run = walpost.start();
    wait_reason(&walpost, "is a primary too");
    let checked = walpost.command(&["check"]);
    checked.expect(3, &["are both primaries"]);

    primary.stop();
    walpost.wait_ready();
    run.stop(0);
    // The scene removes its database on this server.
    primary.restart();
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
    let run = walpost.start();
    walpost.wait_ready();
    scene.judge(4);
    assert!(!run.log().contains("walpost init"), "{}", run.log());
    assert_eq!(logged_recoveries(&scene), 1);
}

#[test]
fn a_recovery_names_the_transaction_that_it_waits_for_and_gives_way_to_an_operator() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = automatic(&scene);
    // A later attempt must not count this transaction as one of the gap.
    scene.sql.run("SELECT walpost.quiet()");
    for _ in 0..2 {
        let mut run = scene.started(&walpost);
        scene.wait_confirmed(60);
        run.stop(0);
    }
    cluster.fail_over(Some(&scene.tag));
    scene.insert("a", 3);
    let job = Sql::new(scene.server.superuser("postgres"));
    job.run("SET application_name = nightly; BEGIN; SELECT pg_current_xact_id()");

    let mut run = walpost.start();
    wait_reason(&walpost, "application nightly");
    walpost
        .command(&["recover", "--dry-run"])
        .expect(0, &["would publish"]);
    run.wait_says("has given way", 60);
    wait_reason(&walpost, "application nightly");
    walpost
        .command(&["init", "--timeout", "6s"])
        .expect(6, &["nightly"]);

    job.run("COMMIT");
    walpost.wait_ready();
    scene.judge(3);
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
