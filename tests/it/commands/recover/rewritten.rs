//! Rows that have a newer transaction than their event, and what finding the first row costs.

use crate::{
    commands::cleanup::publish,
    harness::{Scene, until},
};

const REWRITE: &str = "ALTER TABLE outbox ALTER schema_version TYPE bigint";

fn insert_many(scene: &Scene, rows: u32, age: &str) {
    scene.sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, event_type, occurred_at) SELECT 'order', 'T', now() - interval '{age}' FROM generate_series(1, {rows})"
    ));
}

/// Returns the value of `--since` in the advice: the WAL position, or else the time.
fn advised(said: &str, is_position: bool) -> &str {
    let commands = said.split('`');
    let values = commands.filter_map(|text| text.strip_prefix("walpost recover --since "));
    values
        .filter_map(|rest| rest.split(" --config ").next())
        .find(|value| value.contains('/') == is_position)
        .expect("advice")
}

#[test]
fn recover_asks_before_it_publishes_rewritten_rows_from_before_the_slot() {
    // The updated row is at neither end of the index.
    for change in [
        REWRITE,
        "UPDATE outbox SET event_type = 'U' WHERE seq = 1200",
    ] {
        let scene = Scene::new();
        scene.create_table("jsonb");
        insert_many(&scene, 2500, "1 hour");
        // A transaction of another test must not make the rows look recent.
        let settled = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint > max(xmin::text::bigint) FROM outbox";
        until("older transactions are over", 120, || {
            (scene.sql.value(settled)? == "t").then_some(())
        });
        let walpost = scene.ready(1);
        scene.sql.run(change);
        let counted = "SELECT pg_stat_get_tuples_updated('outbox'::regclass)";
        until("the server has counted the update", 60, || {
            (change == REWRITE || scene.sql.number(counted) > 0).then_some(())
        });
        scene.drop_slot();
        let late = scene.insert("a", 1);
        let asked = walpost.command(&["recover"]);
        let asked = asked.expect(
            2,
            &["Old rows of public.outbox", "for 1 row ", "all 2501 rows"],
        );
        assert!(scene.slot().is_none());
        let done = walpost.command(&["recover", "--since", advised(&asked.err, false)]);
        done.expect(0, &["at or after 2", "at most 1 row again"]);
        let _run = scene.started(&walpost);
        assert_eq!(super::ids(&scene.records()), late);
    }
}

#[test]
fn recover_asks_before_it_publishes_a_rewritten_table_again() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    insert_many(&scene, 1500, "2 days");
    publish(&scene, &walpost);
    scene.sql.run(REWRITE);
    scene.drop_slot();
    let words = ["Old rows of public.outbox", "all 1500 rows"];
    let asked = walpost.command(&["recover"]).expect(2, &words);
    let by_position = ["recover", "--dry-run", "--since", advised(&asked.err, true)];
    walpost
        .command(&by_position)
        .expect(0, &["publish 1500 rows"]);
    // Without a sequence the rows' times tell.
    walpost.set("outbox.order_by", "occurred_at");
    walpost.command(&["recover"]).expect(2, &words);
}

#[test]
fn a_small_gap_costs_one_pass_over_the_table() {
    const ROWS: u32 = 60_000;
    let scene = Scene::new();
    scene.create_table("jsonb");
    insert_many(&scene, ROWS, "1 hour");
    let walpost = scene.ready(1);
    publish(&scene, &walpost);
    scene.drop_slot();
    let late = scene.insert("a", 3);
    // A session reports its counts when it ends.
    let rows_read = || {
        let sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'walpost:%'";
        until("the sessions have ended", 60, || {
            (scene.sql.number(sessions) == 0).then_some(())
        });
        scene
            .sql
            .number("SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'outbox'")
    };
    let before = rows_read();
    walpost.command(&["recover"]).expect(0, &["at most 3 rows"]);
    let mut run = scene.started(&walpost);
    assert_eq!(super::ids(&scene.records()), late);
    run.stop(0);
    let read = until("the pass is counted", 60, || {
        Some(rows_read() - before).filter(|read| *read >= ROWS.into())
    });
    assert!(read < i64::from(ROWS) * 5 / 4, "{read} rows were read");

    // The same holds if the slot is compared with the table.
    scene.insert("a", 10);
    let alter = format!("ALTER PUBLICATION {} SET (publish = 'insert')", scene.tag);
    scene.sql.run(&alter);
    let before = rows_read();
    walpost.command(&["recover", "--dry-run"]).expect(0, &[]);
    let read = until("the comparison is counted", 60, || {
        Some(rows_read() - before).filter(|read| *read >= ROWS.into())
    });
    assert!(read < i64::from(ROWS) * 5 / 4, "{read} rows were compared");
}

#[test]
fn recover_asks_before_it_publishes_old_rows_that_were_numbered_for_a_new_order_by() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    insert_many(&scene, 2, "1 hour");
    let mut walpost = scene.walpost();
    walpost.set("outbox.order_by", "occurred_at");
    walpost.init();
    scene.drop_slot();
    scene.sql.run("UPDATE outbox SET aggregate_version = seq");
    let words = ["Old rows of", "unless a new row has an earlier time"];
    walpost.command(&["recover"]).expect(2, &words);
    walpost.set("outbox.order_by", "aggregate_version");
    walpost.command(&["recover"]).expect(2, &words[..1]);
}

#[test]
fn the_publisher_pauses_at_old_rows_that_were_rewritten_after_recover() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    insert_many(&scene, 2, "1 hour");
    let settled = "SELECT 1 FROM outbox HAVING pg_snapshot_xmin(pg_current_snapshot())::text::bigint > max(xmin::text::bigint)";
    until("older transactions are over", 120, || {
        scene.sql.value(settled)
    });
    let walpost = scene.ready(1);
    scene.drop_slot();
    let late = scene.insert("a", 2);
    walpost.command(&["recover"]).expect(0, &["at most 2 rows"]);
    scene.sql.run("UPDATE outbox SET event_type = 'U'");
    walpost
        .run_to_end()
        .expect(4, &["an old row", "walpost recover"]);
    let asked = walpost
        .command(&["recover"])
        .expect(2, &["Old rows of public.outbox"]);
    let done = walpost.command(&["recover", "--since", advised(&asked.err, false)]);
    done.expect(0, &["at most 2 rows"]);
    publish(&scene, &walpost);
    assert_eq!(super::ids(&scene.records()), late);
}

#[test]
fn rows_that_a_partition_brought_are_not_published_after_clean_up_has_removed_newer_ones() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.sql.run(&format!(
        "SET ROLE {}; ALTER TABLE outbox RENAME TO history;
         CREATE TABLE public.outbox (LIKE history INCLUDING DEFAULTS INCLUDING IDENTITY, PRIMARY KEY (seq)) PARTITION BY RANGE (seq);
         CREATE TABLE public.recent PARTITION OF outbox FOR VALUES FROM (100) TO (MAXVALUE);
         ALTER TABLE outbox ALTER seq RESTART 100; ALTER TABLE history ALTER seq DROP IDENTITY;
         INSERT INTO history (seq, aggregate_type, aggregate_id, event_type) VALUES (1, 'order', 'k', 'Old'); RESET ROLE",
        scene.server.publisher_name()
    ));
    let mut walpost = scene.ready(1);
    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    scene
        .sql
        .run("ALTER TABLE outbox ATTACH PARTITION history FOR VALUES FROM (MINVALUE) TO (100)");
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &[]);
    scene.insert("k", 1);
    until("clean-up removes the new row", 90, || {
        publish(&scene, &walpost);
        walpost.command(&["cleanup"]).expect(0, &[]);
        (scene.sql.number("SELECT count(*) FROM outbox") == 1).then_some(())
    });
    walpost
        .command(&["recover", "--all"])
        .expect(4, &["rows from before the slot", "seq <= '1'"]);
}
