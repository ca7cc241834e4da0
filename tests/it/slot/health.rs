//! `run` on a slot or publication that is not what it should be: it stops with the reason and mends nothing.

use std::process::{Child, Command};

use walpost::{
    core::wal::position::Lsn,
    postgres::schema_version::{MIGRATIONS, OLDEST_ADMITTED, VERSION, migration},
};

use crate::harness::{
    Scene,
    kafka::Kafka,
    kafka_server::Breakable,
    postgres::{Cluster, bin},
    sql::Sql,
    until,
};

#[test]
fn slot_dropped_under_a_running_publisher_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    let name = &scene.tag;
    scene.sql.run(&format!(
        "DO $$ BEGIN FOR i IN 1..6000 LOOP
           PERFORM pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '{name}';
           BEGIN PERFORM pg_drop_replication_slot('{name}'); EXIT; EXCEPTION WHEN object_in_use THEN PERFORM pg_sleep(0.01); END;
         END LOOP; END $$"
    ));
    run.expect_end(4, &[name, "slot"], 60);
    assert!(scene.slot().is_none());
}

#[test]
fn a_newer_schema_is_worked_with_if_it_says_so_and_any_other_is_refused() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    // This program is the newer binary: it has one more migration, and applies it as `init` does.
    let later = "ALTER TABLE walpost.slot ADD later integer DEFAULT 7; ALTER TABLE walpost.dead_letter ADD later text;";
    let walsender = scene.walsender();
    let migration = migration(&[MIGRATIONS, &[later]].concat(), VERSION, true);
    scene.sql.run(&migration);
    let seen =
        "SELECT concat_ws(' ', version, readable_from, later) FROM walpost.meta, walpost.slot";
    assert_eq!(
        scene.sql.column(seen),
        [format!("{} {OLDEST_ADMITTED} 7", VERSION + 1)]
    );
    scene.insert("a", 1);
    scene.insert_row(&[("headers", "'[1]'")]);
    scene.wait_confirmed(60);
    assert_eq!((scene.records().len(), scene.walsender()), (1, walsender));
    run.stop(0);
    let mut run = scene.started(&walpost);
    walpost.command(&["dead-letters", "list"]).expect(0, &[]);
    walpost.command(&["init"]).expect(0, &[]);
    scene
        .sql
        .run("UPDATE walpost.meta SET version = 9999, readable_from = NULL");
    run.expect_end(2, &["9999"], 60);
    scene.wait_no_walsender();
    let before = scene.confirmed();
    for command in ["run", "status"] {
        walpost.command(&[command]).expect(2, &["9999"]);
    }
    assert_eq!(scene.confirmed(), before);
    assert_eq!(scene.sql.number("SELECT version FROM walpost.meta"), 9999);
    let older = format!("UPDATE walpost.meta SET version = {}", VERSION - 1);
    scene.sql.run(&older);
    for command in ["run", "status"] {
        let hint = "`, which migrates it";
        walpost.command(&[command]).expect(2, &[hint]);
    }
}

#[test]
fn a_slot_older_than_its_publication_is_told_and_recover_closes_the_gap_on_every_version() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    let (tag, role) = (&scene.tag, scene.server.publisher_name());
    scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{tag}', 'pgoutput')"
    ));
    scene.insert("a", 2);
    scene.sql.run(&format!(
        "SET ROLE {role}; CREATE PUBLICATION {tag} FOR TABLE public.outbox WITH (publish = 'insert'); RESET ROLE"
    ));
    scene.insert("a", 1);
    let walpost = scene.walpost();
    walpost.command(&["init"]).expect(0, &["took over"]);
    let before = scene.confirmed();
    let words = [
        tag.as_str(),
        "publication",
        "walpost recover",
        "at most 3 rows",
    ];
    walpost.run_to_end().expect(4, &words);
    assert_eq!((scene.confirmed(), scene.records().len()), (before, 0));
    // It is known from now on, and no look at the publication mends it.
    walpost.run_to_end().expect(4, &words);
    walpost
        .command(&["init", "--accept-publication"])
        .expect(4, &["walpost recover"]);
    // Nothing was published, so no horizon tells what was.
    walpost.command(&["recover"]).expect(2, &["--all"]);
    // Without a horizon, the numbers cannot show that no row was deleted.
    walpost
        .command(&["recover", "--all"])
        .expect(4, &["--assume-rows-kept"]);
    walpost
        .command(&["recover", "--all", "--assume-rows-kept"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(4);
}

#[test]
fn the_way_to_a_lost_slot_is_warned_of_and_the_end_says_what_is_at_stake() {
    let cluster =
        Cluster::start("max_slot_wal_keep_size = 100MB\nmin_wal_size = 32MB\nmax_wal_size = 48MB");
    let way = Breakable::take();
    let scene = Scene::on(cluster.server.clone(), way.kafka()).by(&way);
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    way.proxy().refuse();
    scene.insert("a", 3);
    let is = |status: &str| {
        let text = format!("SELECT 1 FROM pg_replication_slots WHERE wal_status = '{status}'");
        scene.sql.rows(&text).pop()
    };
    until("the slot is beyond max_wal_size", 60, || {
        scene.noise(&scene.sql, 5);
        is("extended")
    });
    run.wait_says("bytes until max_slot_wal_keep_size", 60);
    walpost
        .command(&["status"])
        .expect(0, &["bytes until max_slot_wal_keep_size"]);
    let warnings = run.log().matches("until max_slot_wal_keep_size").count();
    assert_eq!(warnings, 1, "one line a change:\n{}", run.log());
    until("the slot is lost", 60, || {
        scene.noise(&scene.sql, 5);
        scene.sql.run("SELECT pg_switch_wal(); CHECKPOINT");
        is("lost")
    });
    let stands = format!("the WAL from {}", scene.confirmed());
    run.expect_end(
        4,
        &["is lost", "max_slot_wal_keep_size", &stands, "at most"],
        60,
    );
    way.proxy().forward();
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(5);
}

#[test]
fn a_slot_that_was_idle_for_too_long_is_told_with_the_setting_on_every_version() {
    let cluster = Cluster::start("");
    let version = "SELECT current_setting('server_version_num')::int / 10000";
    if cluster.server.admin().number(version) < 18 {
        // There is no such limit.
        return;
    }
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    scene.insert("a", 1);
    cluster.set("idle_replication_slot_timeout", "'1s'");
    until("the slot is lost", 60, || {
        scene.sql.run("CHECKPOINT");
        let lost = "SELECT 1 FROM pg_replication_slots WHERE invalidation_reason = 'idle_timeout'";
        scene.sql.rows(lost).pop()
    });
    walpost
        .run_to_end()
        .expect(4, &["idle_replication_slot_timeout", "walpost recover"]);
    assert!(scene.slot().is_some(), "the slot stays as evidence");
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(2);
}

/// Reads the slot as walpost does, and confirms all of it once the log is at `until`.
fn other_reader(scene: &Scene, until: Lsn) -> Child {
    let (url, tag) = (scene.server.url(&scene.tag), &scene.tag);
    let publication = format!("publication_names={tag}");
    let mut command = Command::new(bin("pg_recvlogical"));
    command.args(["--start", "-f", "/dev/null", "-s", "3600", "--endpos"]);
    command.args([&until.to_string(), "-d", &url, "--slot", tag]);
    command.args(["-o", "proto_version=1", "-o", &publication]);
    command.spawn().expect("start pg_recvlogical")
}

#[test]
fn rows_that_another_reader_confirmed_while_run_waited_end_it_and_recover_publishes_them() {
    // On the shared server the other reader would confirm what other tests write.
    let cluster = Cluster::start("autovacuum = off");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    run.stop(0);
    let until_then = Lsn::new(scene.current_lsn().bytes() + (1 << 20));
    let mut other = other_reader(&scene, until_then);
    until("the other one reads", 60, || scene.slot()?.active_pid);
    // One that waited and was stopped leaves nothing behind that would hide it.
    let mut run = walpost.start();
    run.wait_says("is held by", 60);
    run.stop(0);
    let mut run = walpost.start();
    run.wait_says("is held by", 60);
    scene.insert("a", 5);
    scene.noise(&scene.sql, 2);
    assert!(other.wait().expect("wait").success());
    run.expect_end(4, &["was moved, or dropped", "walpost recover"], 60);
    // Known from now on, to each command.
    walpost.run_to_end().expect(4, &["was moved, or dropped"]);
    let existing = walpost.command(&["init", "--include-existing"]);
    existing.expect(4, &["was moved, or dropped"]);
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(7);
}

#[test]
fn rows_that_another_reader_confirmed_between_two_connections_end_the_publisher() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    // The lock that keeps two publishers apart keeps this one from coming back too soon.
    let lock = |verb: &str| {
        let key = format!("hashtext('walpost.slot'), hashtext('{}')", scene.tag);
        format!("SET lock_timeout = '60s'; SELECT pg_advisory_{verb}({key})")
    };
    let other = Sql::new(scene.server.superuser(&scene.tag));
    std::thread::scope(|threads| {
        threads.spawn(|| other.run(&lock("lock")));
        until("the other one waits for the lock", 60, || {
            let text = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
            scene.sql.rows(text).pop()
        });
        scene.sql.run(&format!(
            "SELECT pg_terminate_backend({})",
            scene.walsender()
        ));
    });
    scene.insert("a", 5);
    let (tag, name) = (&scene.tag, "publication_names");
    let read = format!(
        "SELECT count(*) FROM pg_logical_slot_get_binary_changes('{tag}', NULL, NULL, 'proto_version', '1', '{name}', '{tag}')"
    );
    until("the other one has read the slot", 60, || {
        other.try_rows(&read).ok()
    });
    other.run(&lock("unlock"));
    run.expect_end(4, &["was moved, or dropped", "walpost recover"], 60);
    walpost
        .command(&["recover"])
        .expect(0, &["`walpost run --config", "` publishes at most"]);
    let _run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.judge(7);
}
