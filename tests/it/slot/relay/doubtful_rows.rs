//! Rows that may never have been events are published only if an operator says so.

use super::{insert, published, relayed};
use crate::harness::{Scene, Walpost, until};

const SEND: &str = "--doubtful-rows=send";
const SKIP: &str = "--doubtful-rows=skip";

/// Key `a` has a cancelled row and a sent one from before the slot, with the numbers 101 and 102. Returns their ids too.
fn with_old_rows(scene: &Scene) -> (Walpost, [String; 2]) {
    let mut walpost = relayed(scene);
    walpost.set("outbox.unsent", "status = 'READY'");
    scene.sql.run("ALTER TABLE outbox ALTER seq RESTART 101");
    let old = ["CANCELLED", "SENT"].map(|status| insert(scene, "order", "a", status, "2 days"));
    walpost.init();
    (walpost, old)
}

fn insert_pooled(scene: &Scene, number: &str) -> String {
    scene.insert_row(&[
        ("seq", number),
        ("occurred_at", "now() - interval '1 year'"),
    ])
}

fn wait_marked(scene: &Scene) {
    until("all rows are marked", 60, || {
        let unsent = "SELECT count(*) FROM outbox WHERE status = 'READY'";
        (scene.sql.number(unsent) == 0).then_some(())
    });
}

/// Runs a publisher until it has published all, and returns the records that it has added.
fn publish(scene: &Scene, walpost: &Walpost) -> Vec<String> {
    let before = published(scene).len();
    let mut run = scene.started(walpost);
    walpost.command(&["drain"]).expect(0, &[]);
    run.stop(0);
    published(scene).split_off(before)
}

/// Inserts an event, and then a quiet row.
fn insert_event_and_quiet_row(scene: &Scene) -> [String; 2] {
    let event = scene.insert_row(&[]);
    scene.sql.run("BEGIN; SELECT walpost.quiet()");
    let quiet = scene.insert_row(&[]);
    scene.sql.run("COMMIT");
    [event, quiet]
}

#[test]
fn replay_asks_about_rows_from_before_the_slot_on_every_version() {
    let scene = Scene::new();
    let (walpost, [cancelled, sent]) = with_old_rows(&scene);
    let new = insert(&scene, "order", "a", "SENT", "1 year");
    let _run = scene.started(&walpost);
    scene.wait_records(1);
    let replay = |flags: &[&str]| walpost.command(&[&["replay", "--key", "a"], flags].concat());
    let question = [
        "2 rows from before the slot",
        "--key a --doubtful-rows skip",
    ];
    replay(&[]).expect(2, &question);
    replay(&[SKIP]).expect(0, &["published 1 of", "left out: 2 from before the slot"]);
    replay(&["--from-seq", "103"]).expect(0, &["published 1 of"]);
    replay(&[SEND]).expect(0, &["published 3 of"]);
    let expected = [&new, &new, &new, &cancelled, &sent, &new];
    assert_eq!(published(&scene), expected.map(String::as_str));
}

#[test]
fn recover_asks_about_rows_from_before_the_slot_that_its_start_includes() {
    let scene = Scene::new();
    let (walpost, [cancelled, sent]) = with_old_rows(&scene);
    publish(&scene, &walpost);
    let gap = insert(&scene, "order", "a", "SENT", "0");
    scene.drop_slot();
    let recover = |flags: &[&str]| {
        walpost.command(&[&["recover", "--detach", "--since", "3d"], flags].concat())
    };
    recover(&[]).expect(2, &["2 rows from before the slot", "--doubtful-rows send"]);
    assert!(scene.slot().is_none());
    // The new slot is younger than the row of the gap too, which must not make that one doubtful.
    recover(&[SKIP]).expect(0, &[]);
    assert_eq!(publish(&scene, &walpost), [gap.as_str()]);
    let answers = "SELECT detail ->> 'answer' FROM walpost.audit_log WHERE verb = 'doubtful-rows'";
    assert_eq!(scene.sql.column(answers), ["skip"]);

    let all = [cancelled, sent, gap];
    recover(&[SEND]).expect(0, &[]);
    assert_eq!(publish(&scene, &walpost), all);
    walpost
        .command(&["recover", "--detach", "--all"])
        .expect(0, &[]);
    assert_eq!(publish(&scene, &walpost), all);
    let replay = walpost.command(&["replay", "--key", "a", "--dry-run"]);
    replay.expect(0, &["would publish 3 of"]);
}

#[test]
fn a_gap_below_the_old_rows_needs_an_answer_only_if_one_was_updated_in_it_on_every_version() {
    let scene = Scene::new();
    let (walpost, old) = with_old_rows(&scene);
    let marked = insert_pooled(&scene, "52");
    let mut run = scene.started(&walpost);
    wait_marked(&scene);
    run.kill();
    // The gap then begins before the mark, whenever the publisher has written its horizons.
    scene.sql.run(
        "DELETE FROM walpost.mark WHERE xid::text::bigint > (SELECT min(xid) FROM walpost.marked_by)",
    );
    let gap = insert_pooled(&scene, "51");
    scene.drop_slot();
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    assert_eq!(publish(&scene, &walpost), [gap, marked]);

    scene
        .sql
        .run("UPDATE outbox SET status = status WHERE seq = 101");
    let gap = insert_pooled(&scene, "53");
    scene.drop_slot();
    let asked = walpost.command(&["recover"]);
    asked.expect(2, &["1 row from before the slot"]);
    walpost
        .command(&["recover", "--detach", SKIP])
        .expect(0, &[]);
    let records = publish(&scene, &walpost);
    assert!(records.contains(&gap) && old.iter().all(|id| !records.contains(id)));
}

#[test]
fn recover_asks_about_a_quiet_transaction_in_the_gap_on_every_version() {
    for (answer, rows) in [(SKIP, 1), (SEND, 2)] {
        let scene = Scene::new();
        let walpost = scene.ready(1);
        let inserted = insert_event_and_quiet_row(&scene);
        scene.drop_slot();
        let asked = walpost.command(&["recover"]);
        asked.expect(2, &["1 transaction of the gap called walpost.quiet()"]);
        let recovered = walpost.command(&["recover", "--detach", answer]);
        recovered.expect(0, &[]);
        assert_eq!(publish(&scene, &walpost), inserted[..rows]);

        // The call lies before this gap, whose first row sorts before the quiet one.
        let gap = insert_pooled(&scene, "0");
        scene.drop_slot();
        walpost.command(&["recover", "--detach"]).expect(0, &[]);
        let [event, _] = inserted;
        assert_eq!(publish(&scene, &walpost), [gap, event]);
    }
}

#[test]
fn a_publisher_waits_for_an_answer_about_a_quiet_transaction_after_the_request() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.drop_slot();
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let [event, _] = insert_event_and_quiet_row(&scene);
    let words = ["called walpost.quiet()", "walpost recover"];
    walpost.start().expect_end(4, &words, 60);
    walpost.command(&["recover"]).expect(2, &words);
    let answered = walpost.command(&["recover", SKIP]);
    answered.expect(0, &["leaves out the rows"]);
    let records = publish(&scene, &walpost);
    assert!(!records.is_empty() && records.iter().all(|id| *id == event));
}

#[test]
fn an_event_before_the_call_in_its_transaction_is_never_left_out() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.drop_slot();
    scene.sql.run("BEGIN");
    let event = scene.insert_row(&[]);
    scene.sql.run("SELECT walpost.quiet(); COMMIT");
    let recovered = walpost.command(&["recover", "--detach", SKIP]);
    recovered.expect(0, &[]);
    assert_eq!(publish(&scene, &walpost), [event]);
}

#[test]
fn accept_gap_asks_nothing() {
    let scene = Scene::new();
    let (walpost, _) = with_old_rows(&scene);
    insert_event_and_quiet_row(&scene);
    scene.drop_slot();
    walpost.command(&["recover", "--accept-gap"]).expect(0, &[]);
}

#[test]
fn a_replay_records_only_the_unsent_rows_that_it_has_delivered_on_every_version() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.unsent", "status = 'READY'").init();
    let [stray, _] = ["a", "b"].map(|key| insert(&scene, "order", key, "SENT", "0"));
    let mut run = scene.started(&walpost);
    // This row's topic does not exist.
    scene.sql.run("BEGIN; SELECT walpost.quiet()");
    let failed = insert(&scene, "parcel", "c", "READY", "0");
    scene.sql.run("COMMIT");
    scene.wait_confirmed(60);
    run.stop(0);
    scene.sql.run("DELETE FROM walpost.to_mark");
    scene
        .sql
        .run("UPDATE outbox SET status = 'READY' WHERE aggregate_id = 'a'");

    let replay = walpost.command(&["replay", "--from-seq", "1"]);
    replay.expect(1, &["published 2 of 3"]);
    let entries = "SELECT unnest(event_ids) FROM walpost.to_mark";
    assert_eq!(scene.sql.column(entries), [stray]);
    let _run = scene.started(&walpost);
    until("the stray is marked", 60, || {
        let unsent = "SELECT event_id::text FROM outbox WHERE status = 'READY'";
        (scene.sql.column(unsent) == [failed.as_str()]).then_some(())
    });
}
