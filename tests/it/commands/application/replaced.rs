//! A read whose table is partitioned between two ranges does not end as if it were complete.

use std::{collections::HashSet, thread};

use walpost::cli::docs::Page;

use super::giving_way::{hold_reads, wait_for_session};
use crate::{
    commands::cleanup::publish,
    harness::{Scene, Walpost, sql::Sql, until},
    manual::examples,
};

const ROWS: u64 = 3000;
const REPLACED: &str = "was replaced or partitioned";

fn filled() -> (Scene, Walpost) {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.sql.run(&scene.rows("a", ROWS, 0));
    (scene, walpost)
}

/// Queues the manual's recipe behind the statement that `brake` holds, and then releases that.
fn partition(scene: &Scene, brake: Sql) {
    let recipe = examples::sql(Page::TableChanges, "Partition or replace the outbox table");
    let recipe = recipe.replace("PUBLICATION walpost", &format!("PUBLICATION {}", scene.tag));
    let recipe = format!("SET ROLE {}; {recipe}", scene.server.publisher_name());
    wait_for_session(scene, "wait_event = 'advisory'");
    let migration = Sql::new(scene.server.superuser(&scene.tag));
    thread::scope(|threads| {
        let migration = threads.spawn(move || migration.run(&recipe));
        let waits = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'";
        // On a slow machine the read gives way first.
        until("the migration waits", 60, || {
            (migration.is_finished() || !scene.sql.column(waits).is_empty()).then_some(())
        });
        drop(brake);
    });
}

#[test]
fn a_backfill_stays_unfinished_and_recover_brings_all_rows() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.sql.run(&scene.rows("a", ROWS, 0));
    let walpost = scene.walpost();
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    let brake = hold_reads(&scene, "LIKE 'COPY%'");
    let mut run = walpost.start();
    partition(&scene, brake);
    run.expect_end(4, &["walpost recover"], 60);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    let records = scene.records();
    let ids: HashSet<_> = records.iter().map(|it| it.event_id()).collect();
    assert_eq!(ids.len() as u64, ROWS);
}

#[test]
fn an_audit_fails() {
    let (scene, walpost) = filled();
    let brake = hold_reads(&scene, "LIKE 'COPY%'");
    let mut audit = walpost.spawn(&["audit"]);
    partition(&scene, brake);
    audit.expect_end(1, &[REPLACED], 60);
}

#[test]
fn a_replay_fails_and_prints_the_command_that_repeats_it() {
    let (scene, mut walpost) = filled();
    walpost.exits_on_stop = false;
    let _run = scene.started(&walpost);
    let brake = hold_reads(&scene, "LIKE 'COPY%'");
    let mut replay = walpost.spawn(&["replay", "--from", "2h", "--key", "a"]);
    partition(&scene, brake);
    replay.expect_end(1, &[REPLACED, "compacted topic"], 60);
    let log = replay.log();
    let command = log.rsplit('`').nth(1).expect(&log);
    assert!(
        command.contains("--key a --from 20") && command.contains("Z --config "),
        "{command}"
    );
    scene.wait_no_walsender();
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    walpost
        .in_shell(command)
        .expect(0, &[&format!("published {ROWS} of")]);
}

#[test]
fn a_pass_of_clean_up_fails_and_is_not_recorded() {
    let (scene, mut walpost) = filled();
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    walpost
        .set("cleanup.batch_rows", 100)
        .set("cleanup.lock_timeout", "20s");
    publish(&scene, &walpost);
    let brake = Sql::new(scene.server.superuser(&scene.tag));
    brake.run(
        "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END $$;
         CREATE TRIGGER wait BEFORE DELETE ON outbox EXECUTE FUNCTION wait(); SELECT pg_advisory_lock(1)",
    );
    let mut cleanup = walpost.spawn(&["cleanup"]);
    partition(&scene, brake);
    cleanup.expect_end(1, &[REPLACED], 60);
    assert_eq!(
        scene
            .sql
            .number("SELECT count(swept_at) FROM walpost.cleanup"),
        0
    );
}
