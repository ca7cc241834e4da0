//! The database is on another server now: promoted, restored, upgraded. The slot stayed behind, and
//! nothing is lost.

use crate::harness::{
    Run, Scene, Walpost, always, kafka::Kafka, postgres::Cluster, proxy::Proxy, sql::Sql, until,
};

fn on(cluster: &Cluster) -> (Scene, Walpost) {
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    (scene, walpost)
}

/// Five rows are published, and confirmed by a clean stop.
fn published(scene: &Scene, walpost: &Walpost) {
    let mut run = scene.started(walpost);
    scene.insert("a", 5);
    scene.wait_confirmed(60);
    run.stop(0);
}

/// It goes on, and all that the table holds arrived.
#[track_caller]
fn goes_on(scene: &Scene, walpost: &Walpost, rows: usize) -> Run {
    let run = scene.started(walpost);
    scene.insert("b", 1);
    scene.judge(rows);
    run
}

#[test]
fn a_promoted_standby_has_no_slot_and_recover_closes_the_gap_on_every_version() {
    let mut primary = Cluster::start("");
    let (scene, walpost) = on(&primary);
    published(&scene, &walpost);
    let mut standby = primary.standby();
    scene.insert("a", 3);
    let last = scene.current_lsn();
    let there = standby.server.admin();
    until("the standby has all of it", 60, || {
        let text = format!("SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{last}'");
        there.value(&text)
    });
    primary.crash();
    standby.succeed(&primary);
    until("promoted", 60, || {
        let text = "SELECT 1 WHERE NOT pg_is_in_recovery()";
        standby.server.admin().try_rows(text).ok()?.pop()
    });
    let lost = walpost
        .run_to_end()
        .expect(4, &["timeline changed", "slot missing", "walpost recover"]);
    assert!(lost.err.contains("on timeline 2"), "{}", lost.err);
    assert!(scene.slot().is_none(), "a slot was made");
    scene.insert("a", 2);
    // Nor is one that a script makes there because it is missing.
    let make = "SELECT pg_create_logical_replication_slot";
    scene
        .sql
        .run(&format!("{make}('{}', 'pgoutput')", scene.tag));
    for command in ["run", "status"] {
        walpost
            .command(&[command])
            .expect(4, &["was moved, or dropped", "walpost recover"]);
    }
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    goes_on(&scene, &walpost, 11);
}

#[test]
fn a_restored_backup_has_no_slot_and_recover_closes_the_gap_on_every_version() {
    let mut cluster = Cluster::start("");
    let (scene, walpost) = on(&cluster);
    published(&scene, &walpost);
    let kept = scene.insert("a", 3);
    let backup = cluster.backup();
    // What is in the backup and was not published then is published now, and so is more.
    let mut run = scene.started(&walpost);
    let gone = scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    cluster.restore(backup);
    assert_eq!(scene.sql.number("SELECT count(*) FROM public.outbox"), 8);
    walpost
        .run_to_end()
        .expect(4, &["is missing", "walpost recover"]);
    scene.insert("a", 2);
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    let _run = scene.started(&walpost);
    scene.insert("b", 1);
    scene.wait_confirmed(60);
    // Events whose rows the restored database never had stay in Kafka.
    let records = scene.records();
    let mut arrived: Vec<_> = records.iter().map(|record| record.event_id()).collect();
    // A server that was stopped may have forgotten the slot's last steps.
    let mut seen = std::collections::HashSet::new();
    arrived.retain(|id| seen.insert(*id));
    assert_eq!(arrived.len(), 13);
    assert_eq!(arrived[5..8], kept);
    assert_eq!(arrived[8..10], gone);
    let mut table = scene.sql.column("SELECT event_id::text FROM public.outbox");
    table.retain(|id| !arrived.contains(&id.as_str()));
    assert!(table.is_empty(), "not in Kafka: {table:?}");
}

/// What it learned from the server that is gone would hide the next rows from `recover`.
#[test]
fn a_publisher_that_runs_on_writes_no_position_of_a_lost_server_into_a_restored_one() {
    let mut cluster = Cluster::start("");
    let (scene, walpost) = on(&cluster);
    published(&scene, &walpost);
    let noted = "SELECT confirmed_lsn FROM walpost.slot";
    let before = scene.sql.value(noted);
    let backup = cluster.backup();
    let mut run = walpost.spawn(&["run"]);
    // Of a log that the restored server never had.
    for _ in 0..50 {
        scene.insert("gone", 1);
    }
    scene.wait_confirmed(60);
    cluster.restore(backup);
    run.expect_end(4, &["walpost recover"], 60);
    scene.insert("a", 8);
    assert_eq!(scene.sql.value(noted), before);
    let ahead = "SELECT count(*) FROM walpost.mark WHERE lsn > pg_current_wal_lsn()";
    assert_eq!(scene.sql.number(ahead), 0);
    walpost
        .command(&["recover", "--detach"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    let _run = scene.started(&walpost);
    scene.insert("b", 1);
    scene.wait_confirmed(60);
    let records = scene.records();
    let committed = scene.sql.column("SELECT event_id::text FROM public.outbox");
    let arrived = |id: &String| records.iter().any(|record| record.event_id() == id);
    assert!(committed.iter().all(arrived), "rows are lost");
}

#[test]
fn after_an_upgrade_with_unpublished_rows_recover_closes_the_gap() {
    let mut cluster = Cluster::start("");
    let (scene, walpost) = on(&cluster);
    published(&scene, &walpost);
    scene.insert("a", 3);
    if !cluster.upgrade() {
        return;
    }
    assert!(scene.slot().is_none());
    walpost
        .run_to_end()
        .expect(4, &["system identifier", "walpost recover"]);
    scene.insert("a", 2);
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    goes_on(&scene, &walpost, 11);
}

#[test]
fn after_an_upgrade_by_the_book_no_row_is_published_again_but_the_last_ones() {
    let mut cluster = Cluster::start("");
    let (scene, walpost) = on(&cluster);
    let mut run = scene.started(&walpost);
    scene.insert("a", 5);
    walpost.command(&["drain"]).expect(0, &["drained"]);
    run.stop(0);
    if !cluster.upgrade() {
        return;
    }
    // Horizons survive it.
    walpost
        .command(&["recover"])
        .expect(0, &["public.outbox since"]);
    scene.insert("a", 3);
    goes_on(&scene, &walpost, 9);
}

/// A primary, and a standby that keeps the publisher's slot in step; both are reached by `proxy`.
struct Pair {
    primary: Cluster,
    standby: Cluster,
    proxy: Proxy,
    scene: Scene,
    walpost: Walpost,
}

impl Pair {
    /// `None` where there are no failover slots.
    fn new() -> Option<Pair> {
        let mut primary = Cluster::start("");
        let version = "SELECT current_setting('server_version_num')::int / 10000";
        if primary.server.admin().number(version) < 17 {
            return None;
        }
        let mut standby = primary.standby();
        let admin = primary.server.admin();
        admin.run("SELECT pg_create_physical_replication_slot('standby')");
        let (_, port) = primary.server.address();
        let (user, password) = (
            primary.server.publisher_name(),
            primary.server.publisher_password(),
        );
        standby.set("primary_slot_name", "'standby'");
        standby.set("sync_replication_slots", "'on'");
        standby.set(
            "primary_conninfo",
            &format!(
                "'host=127.0.0.1 port={port} user={user} password={password} dbname=postgres'"
            ),
        );
        standby.stop();
        standby.restart();
        // The slot shows nothing that the standby does not have.
        primary.set("synchronized_standby_slots", "'standby'");

        let scene = Scene::on(primary.server.clone(), Kafka::shared());
        scene.create_topic("order", 1, &[]);
        let proxy = Proxy::new(primary.server.socket_address());
        let mut walpost = scene.walpost();
        let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
        walpost
            .set("postgres.url", url)
            .set("postgres.failover_slot", true);
        walpost.init();
        Some(Pair {
            primary,
            standby,
            proxy,
            scene,
            walpost,
        })
    }

    /// The standby has the slot where it stands now.
    fn wait_in_step(&self) {
        let (target, tag) = (self.scene.confirmed(), &self.scene.tag);
        let there = self.standby.server.admin();
        until("the standby has the slot in step", 60, || {
            // The worker looks more often where something goes on.
            self.scene.insert_row(&[("aggregate_id", "'noise'")]);
            let text = format!(
                "SELECT 1 FROM pg_replication_slots WHERE slot_name = '{tag}' AND synced AND NOT temporary
                 AND invalidation_reason IS NULL AND confirmed_flush_lsn >= '{target}'"
            );
            there.value(&text)
        });
    }

    /// The standby has all that was written, and takes over.
    fn fail_over(&mut self) -> Sql {
        let last = self.scene.current_lsn();
        let there = self.standby.server.admin();
        until("the standby has all of it", 60, || {
            let text = format!("SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{last}'");
            there.value(&text)
        });
        self.primary.crash();
        there.run("SELECT pg_promote()");
        self.proxy.lead_to(self.standby.server.socket_address());
        Sql::new(self.standby.server.superuser(&self.scene.tag))
    }

    /// All of these are in the topic, in this order but for repeats.
    fn have_arrived(&self, wanted: &[String]) -> bool {
        let mut seen = std::collections::HashSet::new();
        let arrived = self.scene.records();
        let mut once: Vec<_> = arrived.iter().map(|record| record.event_id()).collect();
        once.retain(|id| wanted.iter().any(|known| known == id) && seen.insert(*id));
        once == wanted
    }
}

#[test]
fn a_promoted_standby_that_kept_the_slot_in_step_goes_on_without_loss_on_every_version() {
    let Some(mut pair) = Pair::new() else { return };
    let mut run = pair.scene.started(&pair.walpost);
    let mut wanted = pair.scene.insert("a", 20);
    pair.scene.wait_confirmed(60);
    pair.wait_in_step();
    wanted.extend(pair.scene.insert("a", 20));
    until("the rows arrive", 60, || {
        pair.have_arrived(&wanted).then_some(())
    });
    let promoted = pair.fail_over();
    let tag = &pair.scene.tag;
    until("the publisher goes on at the new primary", 60, || {
        run.assert_alive();
        let text = format!("SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{tag}'");
        promoted.value(&text)
    });
    let row = pair.scene.row(&[("aggregate_id", "'a'")]);
    wanted.push(promoted.value(&row).expect("an event id"));
    until("the row of the new primary arrives", 60, || {
        run.assert_alive();
        pair.have_arrived(&wanted).then_some(())
    });
    let timeline = promoted.value("SELECT timeline FROM walpost.timeline");
    assert_eq!(timeline.as_deref(), Some("2"));
    run.stop(0);
}

#[test]
fn a_slot_that_was_moved_before_a_failover_is_refused_after_it_on_every_version() {
    let Some(mut pair) = Pair::new() else { return };
    let mut run = pair.scene.started(&pair.walpost);
    let mut wanted = pair.scene.insert("a", 3);
    pair.scene.wait_confirmed(60);
    pair.wait_in_step();
    run.stop(0);
    // Another program passes two rows, and the standby copies that position.
    let passed = pair.scene.insert("b", 2);
    until("the slot is free", 60, || {
        pair.scene.slot()?.active_pid.is_none().then_some(())
    });
    pair.scene.sql.run(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        pair.scene.tag
    ));
    pair.wait_in_step();
    let promoted = pair.fail_over();
    until("promoted", 60, || {
        promoted.value("SELECT 1 WHERE NOT pg_is_in_recovery()")
    });
    let words = ["was moved, or dropped", "was promoted", "walpost recover"];
    pair.walpost.run_to_end().expect(4, &words);
    pair.walpost.command(&["recover"]).expect(0, &[]);
    let mut run = pair.walpost.start();
    let row = pair.scene.row(&[("aggregate_id", "'a'")]);
    wanted.push(promoted.value(&row).expect("an event id"));
    until("the passed rows and the new one arrive", 60, || {
        run.assert_alive();
        (pair.have_arrived(&passed) && pair.have_arrived(&wanted)).then_some(())
    });
    run.stop(0);
}

#[test]
fn nothing_is_published_that_the_standby_does_not_have_where_that_is_asked_for_on_every_version() {
    let Some(mut pair) = Pair::new() else { return };
    let mut run = pair.scene.started(&pair.walpost);
    let mut wanted = pair.scene.insert("a", 3);
    pair.scene.wait_confirmed(60);
    pair.standby.stop();
    // A failover now would leave an event behind whose row nobody has.
    wanted.extend(pair.scene.insert("a", 1));
    run.wait_says("standby", 60);
    always("the row waits for the standby", 3, || {
        pair.have_arrived(&wanted[..3]) && !pair.have_arrived(&wanted)
    });
    run.assert_alive();
    pair.standby.restart();
    until("the row arrives", 60, || {
        pair.have_arrived(&wanted).then_some(())
    });
    run.stop(0);
}

#[test]
fn an_old_primary_that_comes_back_is_not_read_on_every_version() {
    let mut old = Cluster::start("");
    let (scene, mut walpost) = on(&old);
    published(&scene, &walpost);
    let standby = old.standby();
    let admin = standby.server.admin();
    admin.run("SELECT pg_promote()");
    // The old one goes on as if nothing had happened.
    let proxy = Proxy::new(standby.server.socket_address());
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    walpost.set("postgres.url", url);
    walpost.command(&["recover"]).expect(0, &[]);
    let mut run = walpost.start();
    walpost.wait_ready();
    let promoted = Sql::new(standby.server.superuser(&scene.tag));
    let first = promoted.value(&scene.row(&[])).expect("an id");
    scene.wait_records(6);

    proxy.lead_to(scene.server.socket_address());
    run.wait_says("former primary", 60);
    let stray = scene.insert("a", 1);
    always("nothing of the old primary arrives", 3, || {
        scene
            .records()
            .iter()
            .all(|record| record.event_id() != stray[0])
    });
    assert_ne!(walpost.ready(), Some(200));
    assert_eq!(scene.slot().and_then(|slot| slot.active_pid), None);

    proxy.lead_to(standby.server.socket_address());
    let second = promoted.value(&scene.row(&[])).expect("an id");
    until("the new primary's row arrives", 60, || {
        run.assert_alive();
        let arrived = scene.records();
        let has = |id: &str| arrived.iter().any(|record| record.event_id() == id);
        (has(&first) && has(&second)).then_some(())
    });
    run.stop(0);
}

#[test]
fn check_finds_a_standby_with_a_slot_of_its_own_on_every_version() {
    let Some(pair) = Pair::new() else { return };
    let (scene, tag) = (&pair.scene, &pair.scene.tag);
    let mut run = scene.started(&pair.walpost);
    pair.wait_in_step();
    run.stop(0);
    let (user, password) = (
        scene.server.publisher_name(),
        scene.server.publisher_password(),
    );
    let [primary, standby] = [&pair.primary, &pair.standby].map(|c| c.server.socket_address());
    let mut walpost = pair.walpost.twin();
    walpost.set(
        "postgres.url",
        format!(
            "postgres://{user}:{password}@{standby},{primary}/{tag}?target_session_attrs=primary"
        ),
    );
    let passed = ["has a synchronised copy", "once standby has them"];
    walpost.command(&["check", "--all"]).expect(0, &passed);

    let waits = "after its promotion no event is published";
    pair.standby.set("synchronized_standby_slots", "'primary'");
    let fix = "ALTER SYSTEM SET synchronized_standby_slots = ''";
    walpost.command(&["check"]).expect(0, &[waits, fix]);
    let there = pair.standby.server.admin();
    there.run(fix);
    there.run("SELECT pg_reload_conf()");
    until("the warning is gone", 60, || {
        (!walpost.command(&["check"]).out.contains(waits)).then_some(())
    });

    // The primary's slot was never synchronised: as a standby, that server keeps it as it is.
    let Pair {
        primary: mut former,
        standby: promoted,
        ..
    } = pair;
    former.set("synchronized_standby_slots", "''");
    promoted.server.admin().run("SELECT pg_promote()");
    former.stop();
    former.put("standby.signal", b"");
    former.restart();
    let drop = format!("pg_drop_replication_slot('{tag}')");
    let warned = [
        "former primary",
        &drop,
        "synchronized_standby_slots is empty",
    ];
    walpost.command(&["check"]).expect(0, &warned);
    former.server.admin().run("SELECT pg_promote()");
}

#[test]
#[ignore = "needs PostgreSQL 17 or later"]
fn exactly_once_delivery_skips_what_a_promoted_slot_repeats() {
    let mut pair = Pair::new().expect("failover slots");
    let receipts = pair.scene.topic("receipts");
    pair.walpost
        .set("delivery.guarantee", "exactly-once")
        .set("delivery.receipts_topic", receipts.as_str());
    let mut run = pair.scene.started(&pair.walpost);
    pair.scene.insert("a", 20);
    pair.scene.wait_confirmed(60);
    pair.wait_in_step();
    pair.standby.set("sync_replication_slots", "'off'");
    let there = pair.standby.server.admin();
    until("the standby's slot stays where it is", 60, || {
        let workers = "SELECT count(*) FROM pg_stat_activity WHERE backend_type LIKE 'slot%sync%'";
        (there.number(workers) == 0).then_some(())
    });
    let before = pair.scene.current_lsn();
    pair.scene.insert("a", 20);
    pair.scene.wait_confirmed(60);
    let behind = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE confirmed_flush_lsn <= '{before}'"
    );
    assert_eq!(there.number(&behind), 1);

    let promoted = pair.fail_over();
    promoted.run(&pair.scene.rows("a", 20, 0));
    let wanted = promoted.column("SELECT event_id FROM outbox ORDER BY seq");
    until("the rows arrive", 60, || {
        pair.have_arrived(&wanted).then_some(())
    });
    assert_eq!(pair.scene.records().len(), wanted.len());
    run.stop(0);
    println!("{}", run.log());
    pair.scene.kafka.delete(&[receipts]);
}

#[test]
fn a_promotion_excuses_only_the_numbers_that_it_skips_and_only_if_rows_are_said_to_be_kept() {
    let mut cluster = Cluster::start("");
    let (scene, walpost) = on(&cluster);
    published(&scene, &walpost);
    scene.insert("a", 5);
    cluster.fail_over(Some(&scene.tag));
    scene.insert("a", 5);
    walpost
        .command(&["recover", "--dry-run"])
        .expect(0, &["Events may be lost", "seq 11-"]);
    let dry_run = ["recover", "--dry-run", "--assume-rows-kept"];
    let said = walpost
        .command(&dry_run)
        .expect(0, &["has skipped seq 11-"]);
    assert!(!said.out.contains("may be lost"), "{}", said.out);
    scene.sql.run("DELETE FROM outbox WHERE seq IN (7, 8)");
    walpost
        .command(&dry_run)
        .expect(0, &["Events may be lost", "seq 7-8"]);
}
