//! A read that cannot be divided ends for a session that waits, and is never taken for an answer.

use rustix::process::Signal;

use super::{ROWS, Table, fill};
use crate::harness::{Scene, Walpost, sql::Sql, until};

const DDL: &str = "ALTER TABLE outbox ALTER schema_version SET DEFAULT 1";

pub fn wait_for_session(scene: &Scene, condition: &str) {
    let sessions = format!(
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND {condition} LIMIT 1"
    );
    until(condition, 60, || scene.sql.value(&sessions));
}

/// Makes the reads whose `current_query()` meets `condition` last until the returned session ends. The planner evaluates the
/// constant part of a constraint.
pub fn hold_reads(scene: &Scene, condition: &str) -> Sql {
    scene.sql.run(&format!(
        "CREATE FUNCTION public.wait() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
           IF current_setting('transaction_read_only')::bool AND current_query() {condition} THEN
             PERFORM pg_advisory_xact_lock_shared(1);
           END IF;
           RETURN 0;
         END $$;
         ALTER TABLE outbox ADD CHECK (schema_version > public.wait())"
    ));
    scene.publisher_setting("constraint_exclusion", "on");
    let brake = Sql::new(scene.server.superuser(&scene.tag));
    brake.run("SELECT pg_advisory_lock(1)");
    brake
}

/// Three events in a table without an index on `order_by`, and the session that holds its reads.
fn endless_reads(init: &[&str]) -> (Scene, Walpost, Sql) {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.insert("a", 3);
    scene
        .sql
        .run("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey");
    let walpost = scene.walpost();
    walpost.command(init).expect(0, &[]);
    let brake = hold_reads(&scene, "!~ '^EXPLAIN|LIMIT 0$'");
    (scene, walpost, brake)
}

fn migrate_during_a_read(scene: &Scene) {
    wait_for_session(scene, "wait_event = 'advisory'");
    scene.sql.run(DDL);
}

#[test]
fn a_command_gives_up_after_three_tries_and_prints_the_index_on_every_version() {
    let (scene, walpost, brake) = endless_reads(&["init"]);
    let mut replay = walpost.spawn(&["replay", "--from-seq", "1"]);
    (0..3).for_each(|_| migrate_during_a_read(&scene));
    replay.expect_end(1, &["gave way three times"], 60);
    drop(brake);
    let log = replay.log();
    let advice = &log[log.rfind("CREATE INDEX").expect(&log)..];
    scene.sql.run(&advice[..=advice.find(')').unwrap()]);
    let replayed = walpost.command(&["replay", "--dry-run", "--from-seq", "1"]);
    assert!(!replayed.expect(0, &["3 of 3 rows"]).err.contains("index"));
}

#[test]
fn a_long_read_takes_one_more_connection() {
    let (scene, walpost, _brake) = endless_reads(&["init"]);
    let _replay = walpost.spawn(&["replay", "--dry-run", "--from-seq", "1"]);
    let names = "SELECT application_name FROM pg_stat_activity
        WHERE datname = current_database() AND application_name LIKE 'walpost:%' ORDER BY 1";
    until("one connection watches the read", 60, || {
        (scene.sql.column(names) == ["walpost:give-way", "walpost:replay", "walpost:replay"])
            .then_some(())
    });
}

#[test]
fn a_read_does_not_give_way_to_the_index_of_another_table() {
    let scene = Scene::new();
    scene.sql.run("CREATE TABLE other (id int PRIMARY KEY)");
    let [reader, indexer] = [(); 2].map(|()| Sql::new(scene.server.superuser(&scene.tag)));
    reader.run("BEGIN ISOLATION LEVEL REPEATABLE READ");
    let cancel = include_str!("../../../../sql/queries/outbox/cancel_if_blocking.sql")
        .replace("$1", &reader.value("SELECT pg_backend_pid()").unwrap())
        .replace("$2", &reader.value("SELECT quote_literal(now())").unwrap());
    let cancelled = std::thread::scope(|threads| {
        threads.spawn(move || indexer.run("REINDEX TABLE CONCURRENTLY other"));
        wait_for_session(&scene, "wait_event = 'virtualxid'");
        let cancelled = scene.sql.column(&cancel);
        drop(reader);
        cancelled
    });
    assert!(cancelled.is_empty());
}

#[test]
fn a_guard_that_gave_way_refuses_the_resend() {
    let (scene, walpost, _brake) = endless_reads(&["init"]);
    let id = scene
        .sql
        .value("SELECT event_id FROM outbox LIMIT 1")
        .unwrap();
    let mut resend = walpost.spawn(&["dead-letters", "resend", "--event-id", &id]);
    (0..3).for_each(|_| migrate_during_a_read(&scene));
    resend.expect_end(1, &["was not resent", "gave way"], 60);
    assert_eq!(
        scene.sql.number("SELECT count(*) FROM walpost.dead_letter"),
        0
    );
}

#[test]
fn a_guard_that_loses_its_connection_refuses_the_resend() {
    let (scene, walpost, _brake) = endless_reads(&["init"]);
    let ids = scene.sql.column("SELECT event_id FROM outbox");
    let mut resend = walpost.spawn(&["dead-letters", "resend", "--event-id", &ids[0]]);
    let end_the_read = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND application_name = 'walpost:repeat' AND wait_event = 'advisory'";
    until("the guard reads", 60, || scene.sql.value(end_the_read));
    resend.expect_end(1, &["was not resent", "--force"], 60);
}

#[test]
fn a_backfill_doubles_its_patience_instead_of_giving_up() {
    let (scene, walpost, brake) = endless_reads(&["init", "--include-existing"]);
    let mut run = walpost.start();
    for seconds in [4, 8] {
        migrate_during_a_read(&scene);
        run.wait_says(&format!("gives way only after {seconds} s"), 60);
    }
    drop(brake);
    assert_eq!(scene.wait_records(3).len(), 3);
}

#[test]
fn a_read_goes_on_without_the_right_to_look_for_waiters() {
    let (_scene, walpost, brake) = endless_reads(&["init"]);
    brake.run("REVOKE EXECUTE ON FUNCTION pg_blocking_pids FROM PUBLIC");
    let mut replay = walpost.spawn(&[
        "replay",
        "--dry-run",
        "--from-seq",
        "1",
        "--log-level",
        "debug",
    ]);
    replay.wait_says("so it goes on", 60);
    drop(brake);
    replay.expect_end(0, &[], 60);
    assert!(replay.out().contains("3 of 3 rows"), "{}", replay.out());
}

#[test]
fn an_audit_counts_no_row_of_a_read_that_gave_way() {
    let scene = Scene::new();
    let (walpost, link) = fill(&scene, Table::WithoutIndex);
    walpost.init();
    let mut audit = walpost.spawn(&["audit", "--json"]);
    wait_for_session(&scene, "query LIKE 'COPY%'");
    scene.sql.run(DDL);
    link.throttle(0);
    audit.expect_end(0, &[], 60);
    let report: serde_json::Value = audit.out().parse().unwrap();
    assert_eq!(report["outboxes"][0]["rows"], ROWS);
}

#[test]
fn a_sample_that_gave_way_is_found_in_ranges() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 3);
    let _brake = hold_reads(
        &scene,
        "LIKE '%dense_rank%' AND current_query() NOT LIKE '%seq IN (%'",
    );
    let mut replay = walpost.spawn(&["replay", "--dry-run", "--from-seq", "1"]);
    migrate_during_a_read(&scene);
    replay.expect_end(0, &[], 60);
    assert!(replay.out().contains("3 of 3 rows"), "{}", replay.out());
}

#[test]
fn a_suspended_command_loses_its_lock() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let brake = hold_reads(&scene, "LIKE 'COPY%'");
    scene.insert("a", 1);
    let mut replay = walpost.spawn(&["replay", "--dry-run", "--from-seq", "1"]);
    wait_for_session(&scene, "wait_event = 'advisory'");
    replay.signal(Signal::STOP);
    drop(brake);
    scene.sql.run(&format!("SET lock_timeout = '50s'; {DDL}"));
    assert!(replay.alive());
}
