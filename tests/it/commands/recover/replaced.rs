//! Another table takes the outbox's name: when `init` and `recover` refuse, and when they need no flag.

use rustix::process::Signal;
use serde_json::Value;
use walpost::cli::docs::Page;

use super::{evidence::publish, seqs};
use crate::{
    harness::{Scene, Walpost, sql::Sql},
    manual::examples,
};

const ACCEPT: &str = "init --accept-publication";
const RENAME: &str = "ALTER TABLE outbox RENAME TO outbox_old";
const CREATE: &str = "CREATE TABLE public.outbox (LIKE outbox_old INCLUDING ALL); ALTER PUBLICATION NAME ADD TABLE outbox";
const CONTINUE: &str =
    "SELECT setval(pg_get_serial_sequence('outbox', 'seq'), last_value) FROM outbox_seq_seq";
const COPY: &str = "INSERT INTO outbox TABLE outbox_old";

fn as_owner(scene: &Scene, statements: &[&str]) {
    let statements = statements
        .join("; ")
        .replace("NAME ADD", &format!("{} ADD", scene.tag));
    let role = scene.server.publisher_name();
    scene
        .sql
        .run(&format!("SET ROLE {role}; {statements}; RESET ROLE"));
}

/// Runs a command that has to succeed, and returns what it gives up.
#[track_caller]
fn gives_up(walpost: &Walpost, line: &str) -> Vec<Value> {
    let said = walpost.command(&Vec::from_iter(line.split(' ').chain(["--json"])));
    let costs = said.expect(0, &[]).json()["gives_up"].take();
    serde_json::from_value(costs).expect("an array")
}

#[track_caller]
fn assert_has(costs: &[Value], kind: &str, words: &str) {
    let is_meant = |cost: &Value| cost["kind"] == kind && cost["what"].to_string().contains(words);
    assert!(costs.iter().any(is_meant), "{costs:?}");
}

#[track_caller]
fn assert_spares_the_former_table(costs: &[Value]) {
    assert!(!format!("{costs:?}").contains("the former"), "{costs:?}");
}

/// Three rows were not published, and the slot is gone.
fn lost_slot() -> (Scene, Walpost) {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 3);
    scene.drop_slot();
    (scene, walpost)
}

/// Three rows wait for a backfill.
fn backfill() -> (Scene, Walpost) {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.sql.run(&format!(
        "BEGIN; SELECT walpost.quiet(); {}; COMMIT",
        scene.rows("a", 3, 0)
    ));
    walpost
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
    (scene, walpost)
}

fn lock_former_table(scene: &Scene) -> Sql {
    let session = Sql::new(scene.server.superuser(&scene.tag));
    session.run("BEGIN; LOCK outbox_old");
    session
}

/// Runs the statement of a refusal.
#[track_caller]
fn copy_as_advised(scene: &Scene, walpost: &Walpost, line: &str, rows: &str) {
    let said = walpost
        .command(&Vec::from_iter(line.split(' ')))
        .expect(4, &["outbox_old", rows]);
    let copy = said.err.split('`').find(|part| part.starts_with("BEGIN"));
    as_owner(scene, &[copy.expect("a statement")]);
}

/// The first arrivals, as a consumer that drops duplicates sees them.
fn first_arrivals(scene: &Scene) -> Vec<u64> {
    let mut seen = std::collections::HashSet::new();
    Vec::from_iter(seqs(scene, "a").into_iter().filter(|seq| seen.insert(*seq)))
}

#[test]
fn rows_in_a_replaced_table_are_given_up_only_on_request_and_by_name() {
    for line in ["recover --force", "recover --accept-gap"] {
        let (scene, walpost) = lost_slot();
        as_owner(&scene, &[RENAME, CREATE]);
        walpost
            .command(&["recover", "--dry-run"])
            .expect(0, &["would be refused", "outbox_old"]);
        assert_has(
            &gives_up(&walpost, line),
            "events",
            "public.outbox_old, the former public.outbox, has at least 3 rows",
        );
    }
}

#[test]
fn the_manual_saves_the_rows_if_the_new_table_counts_from_1_on_every_version() {
    let (scene, walpost) = lost_slot();
    as_owner(&scene, &[RENAME, CREATE]);
    scene.insert("a", 2);
    let renumber = examples::sql(Page::TableChanges, "Rows that only the former table has");
    as_owner(&scene, &[renumber]);
    copy_as_advised(&scene, &walpost, "recover", "3 rows");
    assert_spares_the_former_table(&gives_up(&walpost, "recover"));
    scene.insert("a", 1);
    publish(&scene, &walpost);
    assert_eq!(first_arrivals(&scene), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn a_replaced_table_that_cannot_be_compared_needs_force_unless_it_was_dropped() {
    let (scene, walpost) = lost_slot();
    as_owner(&scene, &[RENAME, CREATE, "DROP TABLE outbox_old"]);
    assert_has(
        &gives_up(&walpost, "recover"),
        "unchecked",
        "it was dropped",
    );

    let (scene, walpost) = lost_slot();
    let revoke = "REVOKE SELECT ON outbox_old FROM CURRENT_USER";
    as_owner(&scene, &[RENAME, CREATE, revoke]);
    let why = "cannot read the rows";
    walpost
        .command(&["recover"])
        .expect(4, &["outbox_old", why, "--force"]);
    assert_has(&gives_up(&walpost, "recover --force"), "unchecked", why);

    let (scene, walpost) = backfill();
    as_owner(&scene, &[RENAME, CREATE]);
    let _lock = lock_former_table(&scene);
    walpost
        .command(&["init", "--accept-publication", "--timeout", "2s"])
        .expect(
            4,
            &[
                "outbox_old",
                "for longer than --timeout",
                "Nothing was changed",
            ],
        );
}

#[test]
fn with_a_sound_slot_and_no_backfill_the_replaced_table_is_not_read() {
    for line in ["recover", ACCEPT] {
        let scene = Scene::new();
        let walpost = scene.ready(1);
        scene.insert("a", 3);
        as_owner(
            &scene,
            &[
                RENAME,
                CREATE,
                CONTINUE,
                "REVOKE SELECT ON outbox_old FROM CURRENT_USER",
            ],
        );
        scene.insert("a", 1);
        assert_spares_the_former_table(&gives_up(&walpost, line));
        publish(&scene, &walpost);
        assert_eq!(seqs(&scene, "a"), [1, 2, 3, 4]);
    }
}

#[test]
fn a_table_that_left_the_publication_is_compared_with_the_slot() {
    for missed in [0, 2] {
        let scene = Scene::new();
        let walpost = scene.ready(1);
        scene.insert("a", 3);
        as_owner(
            &scene,
            &[&format!(
                "ALTER PUBLICATION {} DROP TABLE outbox",
                scene.tag
            )],
        );
        scene.insert("a", missed);
        as_owner(&scene, &[RENAME, CREATE, CONTINUE]);
        scene.insert("a", 1);
        if missed > 0 {
            copy_as_advised(&scene, &walpost, "recover", "2 rows");
        }
        assert_spares_the_former_table(&gives_up(&walpost, "recover"));
        publish(&scene, &walpost);
        assert_eq!(first_arrivals(&scene), Vec::from_iter(1..=4 + missed));
    }
}

#[test]
fn rows_that_a_table_got_outside_the_publication_are_saved_after_a_kill() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.kill();
    scene.wait_no_walsender();
    let leave = format!("ALTER PUBLICATION {} DROP TABLE outbox", scene.tag);
    as_owner(&scene, &[&leave]);
    scene.insert("a", 1);
    as_owner(&scene, &[RENAME, CREATE, CONTINUE]);
    scene.insert("a", 1);
    copy_as_advised(&scene, &walpost, "recover", "due for publishing");
    gives_up(&walpost, "recover");
    publish(&scene, &walpost);
    assert_eq!(first_arrivals(&scene), [1, 2, 3, 4]);
}

/// The publisher is suspended while the first row is updated, and the table leaves the publication, gets `missed` rows,
/// and is replaced. An open transaction is older than the third published row, so no horizon shows that it was published.
fn rotation_beside_a_publisher(missed: u64) -> (Scene, Walpost) {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    let older = Sql::new(scene.server.superuser(&scene.tag));
    older.run("BEGIN; SELECT pg_current_xact_id()");
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_confirmed(60);
    run.signal(Signal::STOP);
    let update = "UPDATE outbox SET headers = NULL WHERE seq = 1";
    let leave = format!("ALTER PUBLICATION {} DROP TABLE outbox", scene.tag);
    as_owner(&scene, &[update, &leave]);
    scene.insert("a", missed);
    as_owner(&scene, &[RENAME, CREATE, CONTINUE]);
    run.signal(Signal::CONT);
    // A check that was in flight can see the publication without the table, and then has other words.
    run.expect_end(4, &["publication"], 60);
    // Before the stop this row could overtake the missed ones, as the guarantees say.
    scene.insert("a", 1);
    older.run("COMMIT");
    (scene, walpost)
}

#[test]
fn rows_between_leaving_the_publication_and_the_stop_are_saved_on_every_version() {
    let (scene, walpost) = rotation_beside_a_publisher(2);
    copy_as_advised(&scene, &walpost, "recover", "rows due");
    gives_up(&walpost, "recover");
    publish(&scene, &walpost);
    assert_eq!(first_arrivals(&scene), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn the_copy_of_published_rows_that_look_due_only_repeats_events() {
    let (scene, walpost) = rotation_beside_a_publisher(0);
    copy_as_advised(&scene, &walpost, "recover", "can look due");
    gives_up(&walpost, "recover");
    publish(&scene, &walpost);
    assert_eq!(first_arrivals(&scene), [1, 2, 3, 4]);
}

/// Publishes three events, stops cleanly, runs `statement`, and rotates the table out of the publication.
/// The new table gets a fourth event.
fn drained_rotation(statement: impl Fn(&Scene) -> String) -> (Scene, Walpost) {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 3);
    publish(&scene, &walpost);
    scene.sql.run(&statement(&scene));
    let replace = format!("ALTER PUBLICATION {} SET TABLE outbox", scene.tag);
    as_owner(&scene, &[RENAME, CREATE, CONTINUE, &replace]);
    scene.insert("a", 1);
    (scene, walpost)
}

#[test]
fn a_drained_rotation_needs_no_flag_after_a_quiet_insert() {
    let (scene, walpost) = drained_rotation(|scene| {
        let rows = scene.rows("b", 2, 0);
        format!("BEGIN; SELECT walpost.quiet(); {rows}; COMMIT")
    });
    let costs = gives_up(&walpost, "recover");
    assert!(costs.iter().all(|it| it["kind"] != "events"), "{costs:?}");
    publish(&scene, &walpost);
    assert_eq!(first_arrivals(&scene), [1, 2, 3, 4]);
    assert!(seqs(&scene, "b").is_empty());
}

#[test]
fn a_refusal_says_that_updated_rows_can_look_due() {
    let (scene, walpost) =
        drained_rotation(|_| "UPDATE outbox SET headers = NULL WHERE seq = 2".into());
    walpost
        .command(&["recover"])
        .expect(4, &["updated or rewritten can look due", "--force"]);
    // Nothing has shown that the slot has every row of the former table.
    walpost
        .command(&["recover", "--force"])
        .expect(0, &["the slot has the gap's rows of the current tables"]);
    publish(&scene, &walpost);
    assert_eq!(first_arrivals(&scene), [1, 2, 3, 4]);
}

#[test]
fn due_rows_that_the_new_table_has_need_no_flag() {
    let retype =
        "ALTER TABLE outbox ALTER payload TYPE json, ALTER occurred_at TYPE timestamptz(0)";
    let partitioned = "CREATE TABLE public.outbox (LIKE outbox_old INCLUDING DEFAULTS) PARTITION BY RANGE (seq);
        ALTER TABLE outbox_old ALTER seq DROP IDENTITY; CREATE INDEX ON outbox (seq);
        ALTER TABLE outbox ATTACH PARTITION outbox_old DEFAULT; ALTER PUBLICATION NAME ADD TABLE outbox";
    for swap in [&[RENAME, CREATE, COPY, retype][..], &[RENAME, partitioned]] {
        for ((scene, walpost), line) in [
            (lost_slot(), "recover"),
            (backfill(), "recover"),
            (backfill(), ACCEPT),
        ] {
            as_owner(&scene, swap);
            assert_spares_the_former_table(&gives_up(&walpost, line));
            publish(&scene, &walpost);
            assert_eq!(first_arrivals(&scene), [1, 2, 3]);
        }
    }
}

#[test]
fn a_time_before_the_gap_does_not_give_up_backdated_rows_of_the_former_table() {
    let (scene, walpost) = lost_slot();
    let backdate = "UPDATE outbox SET occurred_at = '2001-01-01Z'";
    as_owner(&scene, &[backdate, RENAME, CREATE, CONTINUE]);
    copy_as_advised(&scene, &walpost, "recover --since 1d", "3 rows");
    gives_up(&walpost, "recover --since 1d");
    publish(&scene, &walpost);
    assert_eq!(first_arrivals(&scene), [1, 2, 3]);
}

#[test]
fn only_the_rest_of_a_backfill_is_due() {
    for line in ["recover", ACCEPT] {
        let (scene, walpost) = backfill();
        scene.sql.run(r#"UPDATE walpost.backfill SET reached = '["1"]', first = '1', last = '3', rows_sent = 1, rows_left = 2"#);
        as_owner(&scene, &[RENAME, CREATE, CONTINUE]);
        scene.insert("a", 1);
        copy_as_advised(&scene, &walpost, line, "2 rows");
        assert_spares_the_former_table(&gives_up(&walpost, line));
        publish(&scene, &walpost);
        assert_eq!(first_arrivals(&scene), [2, 3, 4]);
    }
}

#[test]
fn a_backfill_survives_a_rename() {
    let (scene, mut walpost) = backfill();
    as_owner(&scene, &[RENAME]);
    walpost
        .command(&["init", "--create-table"])
        .expect(4, &["renamed to public.outbox_old", "cannot be counted"]);
    walpost.set("outbox.table", "public.outbox_old");
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [1, 2, 3]);
}

#[test]
fn a_rotation_needs_no_flag_if_no_event_has_the_new_name_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    as_owner(&scene, &[RENAME]);
    walpost
        .command(&["init", "--create-table"])
        .expect(4, &["created table public.outbox", "does not cover"]);
    as_owner(&scene, &["ALTER PUBLICATION NAME ADD TABLE outbox"]);
    assert!(gives_up(&walpost, ACCEPT).is_empty());
    scene.insert("a", 1);
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [1, 2, 3]);
}

#[test]
fn events_of_a_renamed_table_are_counted_beside_a_reader_and_given_up_by_force() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 1);
    scene.wait_records(1);
    // A stopped process keeps its connection, and so the slot.
    run.signal(Signal::STOP);
    let insert = scene.row(&[]).replace("outbox", "outbox_old");
    as_owner(&scene, &[RENAME, &insert]);
    walpost
        .command(&["init", "--create-table"])
        .expect(4, &["lose 1 waiting event ", "Nothing was changed"]);
    walpost
        .command(&["init", "--create-table", "--force"])
        .expect(4, &["lose 1 waiting event ", "created table"]);
    assert_eq!(
        scene
            .sql
            .number("SELECT count(*) FROM walpost.audit_log WHERE verb = 'force'"),
        1
    );
    run.kill();
}
