//! A letter that cannot be written lets nothing pass; too many failures end it before it has set
//! everything aside.

use super::{LARGE, large, letters, seqs, small_topic, wait_statuses};
use crate::harness::{Scene, always, until};

/// While letters cannot be written the slot stays before the event, `/ready` says why, and all that
/// can be is published; afterwards it goes on by itself.
fn nothing_passes(forbid: &str, allow: &str) {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    scene.observe();
    let mut run = scene.started(&walpost);
    scene.insert("L", 5);
    scene.wait_confirmed(60);
    scene.sql.run(forbid);
    let bad = large(&scene, "K");
    scene.insert("K", 2);
    scene.insert("L", 50);
    until("/ready says that it cannot write dead letters", 60, || {
        let (code, body) = walpost.get("/ready")?;
        (code == 503 && body.contains("cannot write dead letters")).then_some(())
    });
    until("the others are published", 60, || {
        (seqs(&scene, "L").len() == 55).then_some(())
    });
    let position = scene.positions()[&bad];
    always("the slot stays before the event", 3, || {
        scene.confirmed() <= position.commit
    });
    assert_eq!(seqs(&scene, "K"), [0; 0]);
    let status = walpost.api_status();
    let error = status["last_error"].as_str().unwrap_or_default();
    assert!(error.contains("cannot write dead letters"), "{error}");
    // A restart meanwhile loses nothing either.
    run.kill();
    until("the slot is free", 60, || {
        scene.slot()?.active_pid.is_none().then_some(())
    });
    let mut run = walpost.start();
    crate::harness::pass(1_000);
    run.assert_alive();
    assert!(scene.confirmed() <= position.commit);
    scene.sql.run(allow);
    wait_statuses(&scene, &["pending", "held", "held"]);
    scene.wait_confirmed(60);
    walpost.wait_ready();
    assert_eq!(seqs(&scene, "K"), [0; 0]);
    run.stop(0);
}

#[test]
fn without_the_right_to_write_letters_nothing_passes_until_it_is_granted() {
    let role = crate::harness::postgres::Server::shared()
        .publisher_name()
        .to_owned();
    nothing_passes(
        &format!("REVOKE INSERT ON walpost.dead_letter FROM {role}"),
        &format!("GRANT INSERT ON walpost.dead_letter TO {role}"),
    );
}

#[test]
fn without_the_table_nothing_passes_until_it_is_back() {
    nothing_passes(
        "ALTER TABLE walpost.dead_letter RENAME TO away",
        "ALTER TABLE walpost.away RENAME TO dead_letter",
    );
}

#[test]
fn with_a_full_disk_nothing_passes_until_there_is_room() {
    nothing_passes(
        "CREATE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS
           'BEGIN RAISE EXCEPTION ''could not extend file'' USING ERRCODE = ''53100''; END';
         CREATE TRIGGER full_disk BEFORE INSERT ON walpost.dead_letter EXECUTE FUNCTION full_disk()",
        "DROP FUNCTION full_disk CASCADE",
    );
}

#[test]
fn a_write_that_outlasts_the_statement_timeout_gets_more_time() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    // It is too slow for the first limit, and does not make the test wait under a longer one.
    scene.sql.run(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           PERFORM pg_sleep(15) WHERE current_setting('statement_timeout')::interval < '15s'; RETURN NULL; END $$;
         CREATE TRIGGER slow BEFORE INSERT ON walpost.dead_letter EXECUTE FUNCTION slow()",
    );
    let mut run = scene.started(&walpost);
    large(&scene, "K");
    run.wait_says("statement timeout", 60);
    scene.wait_confirmed(60);
    assert_eq!(letters(&scene).len(), 1);
    run.stop(0);
}

#[test]
fn a_key_of_any_length_is_kept_and_a_letter_that_the_table_refuses_holds_up_no_other() {
    let scene = Scene::new();
    let walpost = small_topic(&scene);
    scene
        .sql
        .run("ALTER TABLE walpost.dead_letter ADD CONSTRAINT ours CHECK (key <> 'no')");
    let mut run = scene.started(&walpost);
    // Longer than an index entry, and nothing to compress.
    let long = "(SELECT string_agg(md5(i::text), '') FROM generate_series(1, 190) i)";
    let payload = format!("jsonb_build_object('pad', repeat('x', {LARGE}))");
    let rows = [long, "'no'", "'b'"]
        .map(|key| scene.row(&[("aggregate_id", key), ("payload", &payload)]))
        .join("; ");
    let ids = scene.sql.column(&format!("BEGIN; {rows}; COMMIT"));
    let words = ["walpost.dead_letter refuses it", "constraint ours", &ids[1]];
    run.expect_end(5, &words, 60);
    let kept: Vec<String> = letters(&scene).into_iter().map(|l| l.event_id).collect();
    assert!(kept.contains(&ids[0]), "{kept:?}");
    scene
        .sql
        .run("ALTER TABLE walpost.dead_letter DROP CONSTRAINT ours");
    let mut run = scene.started(&walpost);
    let all = wait_statuses(&scene, &["pending"; 3]);
    assert!(all.iter().map(|l| &l.event_id).eq(&ids));
    scene.wait_confirmed(60);
    run.stop(0);
}

/// Each has a key of its own. The other ways to fail are in `src/core/dispatch/tests.rs`.
#[test]
fn ten_thousand_records_that_the_broker_refuses_stop_it_at_the_guard() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    walpost.set("delivery.shutdown_grace", "30s");
    let mut run = scene.started(&walpost);
    scene.insert("L", 10);
    let before = scene.current_lsn();
    scene.wait_confirmed(60);
    scene.sql.run(&format!(
        "INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', 'k' || i, 'T', jsonb_build_object('pad', repeat('x', {LARGE})) FROM generate_series(1, 10000) i ORDER BY i"
    ));
    let words = ["more than 1000 events failed within 60 s", "guard", "20000"];
    run.expect_end(5, &words, 90);
    let written = letters(&scene);
    assert!(written.len() <= 1_000, "{} letters", written.len());
    assert!(
        scene.confirmed() >= before,
        "what came before is not confirmed"
    );
    assert_eq!(seqs(&scene, "L").len(), 10);
    assert!(
        written
            .iter()
            .all(|l| l.status == "pending" && l.class == "event")
    );
}
