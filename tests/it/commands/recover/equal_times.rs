//! Tables that have only a time to order by: it can be equal or NULL, and the ids are random.

use std::{collections::HashSet, ops::RangeInclusive};

use super::{seqs, stands};
use crate::harness::{Scene, Walpost, until};

const RANDOM_KEY: &str = "at timestamptz, PRIMARY KEY (id))";

/// Creates the outbox, whose definition `ends` with column `at`.
fn timed(ends: &str) -> (Scene, Walpost) {
    let scene = Scene::new();
    let columns = "id uuid DEFAULT gen_random_uuid(), kind text DEFAULT 'order', key text DEFAULT 'k', payload jsonb";
    as_owner(&scene, &format!("CREATE TABLE outbox ({columns}, {ends}"));
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.outbox(mapping(&scene, "at"));
    (scene, walpost)
}

fn mapping(scene: &Scene, order_by: &str) -> String {
    format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\norder_by = '{order_by}'\n[outbox.columns]\n\
         event_id = 'id'\naggregate_type = 'kind'\naggregate_id = 'key'\noccurred_at = 'at'\n\
         aggregate_version = false\nevent_type = false\nschema_version = false\nheaders = false\n",
        scene.topic("{kind}")
    )
}

fn as_owner(scene: &Scene, statements: &str) {
    let role = scene.server.publisher_name();
    scene.sql.run(&format!("SET ROLE {role}"));
    scene.sql.run(statements);
    scene.sql.run("RESET ROLE");
}

fn insert(scene: &Scene, numbers: RangeInclusive<u64>, at: &str) {
    let (first, last) = numbers.into_inner();
    scene.sql.run(&format!(
        "INSERT INTO outbox (payload, at) SELECT jsonb_build_object('seq', n), {at} FROM generate_series({first}, {last}) n"
    ));
}

/// Runs a command that requests rows, and the publisher. Returns all events of the topic.
fn published(scene: &Scene, walpost: &Walpost, command: &[&str]) -> Vec<u64> {
    walpost.command(command).expect(0, &[]);
    scene.started(walpost).stop(0);
    seqs(scene, "k")
}

#[test]
fn equal_times_keep_their_order_across_ranges() {
    let (scene, walpost) = timed(RANDOM_KEY);
    walpost.init();
    // The first two ranges end with row 100 and row 300.
    for numbers in [1..=100, 101..=350, 351..=360] {
        insert(&scene, numbers, "now()");
    }
    scene.drop_slot();
    assert_eq!(
        published(&scene, &walpost, &["recover"]),
        Vec::from_iter(1..=360)
    );
    let replay = walpost.command(&["replay", "--table", "outbox", "--key", "k", "--dry-run"]);
    replay.expect(0, &["out of order", "CREATE INDEX CONCURRENTLY"]);
}

#[test]
fn more_equal_times_than_are_remembered_arrive_once() {
    let (scene, walpost) = timed(RANDOM_KEY);
    insert(&scene, 1..=17_000, "now()");
    insert(&scene, 17_001..=17_010, "now()");
    insert(&scene, 17_011..=17_020, "NULL");
    let mut arrived = published(&scene, &walpost, &["init", "--include-existing"]);
    arrived[10_000..17_000].sort_unstable();
    assert!(arrived.into_iter().eq(1..=17_020));
}

#[test]
fn a_key_that_rises_orders_equal_times_although_a_row_has_moved() {
    let (scene, walpost) = timed(RANDOM_KEY);
    scene.sql.run(
        "INSERT INTO outbox (id, payload, at) SELECT ('019b000000007000' || lpad(n::text, 16, '0'))::uuid,
           jsonb_build_object('seq', n), now() FROM generate_series(1, 20) n;
         UPDATE outbox SET key = key WHERE payload -> 'seq' = '1'",
    );
    let arrived = published(&scene, &walpost, &["init", "--include-existing"]);
    assert_eq!(arrived, Vec::from_iter(1..=20));
}

#[test]
fn a_restart_loses_no_row_that_has_moved() {
    for ends in [RANDOM_KEY, "at timestamptz)"] {
        let (scene, mut walpost) = timed(ends);
        insert(&scene, 1..=90, "now()");
        // The first row of the second range, and all later ones, wait for their topic.
        scene.sql.run(
            "INSERT INTO outbox (kind, payload, at) SELECT CASE WHEN n > 100 THEN 'late' ELSE 'order' END,
               jsonb_build_object('seq', n), now() FROM generate_series(91, 120) n",
        );
        walpost
            .command(&["init", "--include-existing"])
            .expect(0, &[]);
        let run = stands(&scene, &walpost);
        until("the first range is saved", 60, || {
            scene.sql.value("SELECT reached FROM walpost.backfill")
        });
        drop(run);
        scene
            .sql
            .run("DELETE FROM outbox WHERE payload -> 'seq' <= '50'");
        scene
            .sql
            .run("CREATE INDEX backwards ON outbox (payload DESC); CLUSTER outbox USING backwards");
        walpost.outbox(mapping(&scene, "at").replace("{kind}", "order"));
        scene.started(&walpost).stop(0);
        let arrived = seqs(&scene, "k");
        assert_eq!(arrived.len(), 130, "only the unfinished time is repeated");
        assert_eq!(
            arrived.into_iter().collect::<HashSet<_>>(),
            (1..=120).collect()
        );
    }
}

#[test]
fn a_recovery_has_all_rows_of_the_gap_and_none_from_before_init() {
    let (scene, walpost) = timed("at date, PRIMARY KEY (id))");
    insert(&scene, 1..=2, "NULL");
    insert(&scene, 3..=4, "'2026-01-02'");
    // Transactions of other tests would make these rows look recent.
    let are_old = "SELECT 1 FROM outbox
        HAVING pg_snapshot_xmin(pg_current_snapshot())::text::bigint > max(xmin::text::bigint)";
    until("older transactions are over", 120, || {
        scene.sql.value(are_old)
    });
    walpost.init();
    walpost.command(&["check"]).expect(0, &["is NULL in some"]);
    let since = jiff::Timestamp::now().to_string();
    insert(&scene, 5..=6, "'2026-01-02'");
    insert(&scene, 7..=7, "NULL");
    scene.drop_slot();
    let by_time = walpost.command(&["recover", "--dry-run", "--since", &since]);
    by_time.expect(0, &["publish 1 row"]);
    assert_eq!(published(&scene, &walpost, &["recover"]), [5, 6, 7]);
}

/// Runs the statements that `check` prints for this finding. Returns whether it has any.
fn follow_check(scene: &Scene, walpost: &Walpost, id: &str) -> bool {
    let found = walpost.command(&["check", "--json"]).json();
    let mut found = found.as_array().expect("findings").iter();
    let fix = found
        .find(|one| one["id"] == id)
        .and_then(|one| one["fix"].as_str());
    if let Some(fix) = fix {
        assert!(fix.contains("locks"), "{fix}");
        as_owner(scene, fix.split('`').nth(1).expect("a statement"));
    }
    fix.is_some()
}

#[test]
fn the_statements_of_check_add_an_index_and_a_column_that_orders_old_rows_too() {
    let partitioned = "at timestamptz, seq text) PARTITION BY RANGE (at); CREATE TABLE rest PARTITION OF outbox DEFAULT";
    for (ends, column) in [(RANDOM_KEY, "seq"), (partitioned, "walpost_seq")] {
        let (scene, mut walpost) = timed(ends);
        insert(&scene, 5..=20, "now()");
        insert(&scene, 3..=4, "now() - interval '1 minute'");
        insert(&scene, 1..=2, "NULL");
        walpost.init();
        assert!(follow_check(&scene, &walpost, "table.index"));
        assert!(!follow_check(&scene, &walpost, "table.index"));
        assert!(follow_check(&scene, &walpost, "table.order_by"));
        walpost.outbox(mapping(&scene, column));
        insert(&scene, 21..=22, "now()");
        assert!(!follow_check(&scene, &walpost, "table.order_by"));
        let arrived = published(&scene, &walpost, &["init", "--include-existing"]);
        assert_eq!(arrived[..22], Vec::from_iter(1..=22));
    }
}
