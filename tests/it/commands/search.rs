//! A command for a few rows of a large table searches it once.

use crate::harness::{Scene, Walpost, sql::Sql, until};

const ROWS: i64 = 100_000;

/// The rows are older than the slot. Key `rare` has 100 all over the table, and the last 100 are of today.
fn large_table() -> (Scene, Walpost) {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.sql.run(&format!(
        "ALTER TABLE outbox SET (autovacuum_enabled = false);
         INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at)
         SELECT 'order', CASE WHEN n % 1000 = 1 THEN 'rare' ELSE n::text END, 'T', '{{}}',
           now() - interval '3 days' * (n <= {ROWS} - 100)::int FROM generate_series(1, {ROWS}) n;
         ANALYZE outbox"
    ));
    let walpost = scene.walpost();
    walpost.init();
    (scene, walpost)
}

/// Counts the rows of sequential scans, and index entries. A session reports them when it ends.
pub fn rows_read(scene: &Scene) -> i64 {
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()";
    until("walpost's sessions end", 60, || {
        (scene.sql.number(sessions) == 0).then_some(())
    });
    scene.sql.run("SELECT pg_stat_force_next_flush()");
    scene.sql.number(
        "SELECT (seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes i WHERE i.relid = t.relid))::bigint
         FROM pg_stat_user_tables t WHERE relname = 'outbox'",
    )
}

#[test]
fn a_command_reads_the_table_once_or_not_at_all_with_an_index() {
    let (scene, walpost) = large_table();
    for (passes, change) in [
        (1, "SELECT"),
        (
            0,
            "CREATE INDEX ON outbox (occurred_at); CREATE INDEX ON outbox (aggregate_id)",
        ),
    ] {
        scene.sql.run(change);
        for (command, said) in [
            ("audit --from 1h", "100 rows"),
            ("replay --dry-run --from 1h", "100 of 100 rows"),
            ("replay --dry-run --key rare", "100 of 100 rows"),
            ("replay --from 1h", "100 of 100 rows"),
        ] {
            let before = rows_read(&scene);
            walpost
                .command(&Vec::from_iter(command.split(' ')))
                .expect(0, &[said]);
            let beyond = rows_read(&scene) - before - passes * ROWS;
            assert!(
                (0..ROWS / 10).contains(&beyond),
                "{command}: {beyond} rows beyond {passes} passes"
            );
        }
    }
}

#[test]
fn a_long_search_says_so_and_prints_the_index_that_spares_it() {
    let (scene, walpost) = large_table();
    let superuser = Sql::new(scene.server.superuser(&scene.tag));
    let search = || {
        // walpost goes by the planner's estimate.
        superuser.run("UPDATE pg_class SET reltuples = 2e6 WHERE oid = 'outbox'::regclass");
        let replay = walpost.command(&["replay", "--dry-run", "--from", "1h"]);
        replay.expect(0, &["100 of 100 rows"]).err
    };
    let log = search();
    assert!(log.contains("reading about 2,000,000 rows"), "{log}");
    let advice = &log[log.find("CREATE INDEX CONCURRENTLY").expect(&log)..];
    scene.sql.run(&advice[..=advice.find(')').unwrap()]);
    let log = search();
    assert!(!log.contains("reading about"), "{log}");
}

#[test]
fn a_row_that_commits_after_the_search_is_still_replayed() {
    let (scene, walpost) = large_table();
    let late = Sql::new(scene.server.superuser(&scene.tag));
    late.run("BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'late', 'T', '{}')");
    scene.insert("late", 1);
    let mut replay = walpost.spawn(&["replay", "--dry-run", "--key", "late"]);
    // It waits 3 s for this writer, and reads the dead letters between the search and the rows.
    late.run(
        "DO $$ BEGIN FOR n IN 1..6000 LOOP
           PERFORM pg_sleep(0.02), pg_stat_clear_snapshot();
           EXIT WHEN EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND query LIKE '%AS writers%');
         END LOOP; END $$; LOCK walpost.dead_letter",
    );
    replay.wait_says("stays open", 60);
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    until("the search is over", 60, || {
        (scene.sql.number(waiting) > 0).then_some(())
    });
    late.run("COMMIT");
    replay.expect_end(0, &[], 60);
    assert!(replay.out().contains("2 of 2 rows"), "{}", replay.out());
}
