//! `cleanup --before-slot` deletes only the rows that it has counted for its question.

use super::{publish, rows};
use crate::harness::{Scene, Walpost, sql::Sql, until};

/// Five rows from before the slot, which it has passed. The command's entry in the audit log waits for advisory lock 7.
fn with_old_rows(scene: &Scene) -> Walpost {
    scene.create_table("jsonb");
    scene.insert("old", 5);
    let mut walpost = scene.ready(1);
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    // A row's trigger would wait with a transaction id, which holds every horizon of the server back.
    scene.sql.run(
        "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS
           $$ BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END $$;
         CREATE TRIGGER wait BEFORE INSERT ON walpost.audit_log FOR EACH STATEMENT
           WHEN (current_setting('application_name') = 'walpost:cleanup') EXECUTE FUNCTION wait()",
    );
    scene.insert("new", 1);
    publish(scene, &walpost);
    walpost
}

/// Runs the command, and `meanwhile` between its count and its first DELETE.
fn clean_after(scene: &Scene, walpost: &Walpost, meanwhile: impl FnOnce(), code: i32, words: &str) {
    let lock = Sql::new(scene.server.superuser(&scene.tag));
    lock.run("SELECT pg_advisory_lock(7)");
    let mut command = walpost.spawn(&["cleanup", "--before-slot", "--yes"]);
    let waits = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
    until("the rows are counted", 60, || scene.sql.value(waits));
    meanwhile();
    lock.run("SELECT pg_advisory_unlock(7)");
    command.expect_end(code, &[words], 60);
}

#[test]
fn a_gap_that_is_accepted_after_the_count_stops_the_command_on_every_version() {
    let scene = Scene::new();
    let walpost = with_old_rows(&scene);
    let accept_gap = || {
        scene.insert("gap", 50);
        scene.drop_slot();
        walpost.command(&["recover", "--accept-gap"]).expect(0, &[]);
        publish(&scene, &walpost);
    };
    clean_after(
        &scene,
        &walpost,
        accept_gap,
        1,
        "since the rows were counted",
    );
    assert_eq!(rows(&scene), 56);
    let again = walpost.command(&["cleanup", "--before-slot", "--yes"]);
    again.expect(0, &["removed 56 rows"]);
}

#[test]
fn a_row_that_becomes_deletable_after_the_count_stays_on_every_version() {
    let scene = Scene::new();
    let walpost = with_old_rows(&scene);
    // The slot has not passed the new version of row 1, and row 2 has a dead letter.
    scene.sql.run(
        "UPDATE outbox SET event_type = 'U' WHERE seq = 1;
         INSERT INTO walpost.dead_letter (slot, outbox, status, order_by) SELECT slot, 'public.outbox', 'dead', '2' FROM walpost.slot",
    );
    let release = || {
        scene.sql.run("SELECT walpost.ignore(1, 'test')");
        publish(&scene, &walpost);
    };
    clean_after(&scene, &walpost, release, 0, "removed 3 rows");
    let left = scene.sql.column("SELECT seq FROM outbox ORDER BY seq");
    assert_eq!(left, ["1", "2", "6"]);
}
