//! What `recover` does when its evidence is missing, or the slot has the only copy of an event.

use walpost::cli::docs::Page;

use super::{leave_horizon, seqs};
use crate::{
    harness::{Scene, Walpost, kafka::Kafka, postgres::Cluster, sql::Sql, until},
    manual::examples,
};

pub(super) fn publish(scene: &Scene, walpost: &Walpost) {
    let mut run = scene.started(walpost);
    walpost.command(&["drain"]).expect(0, &[]);
    run.stop(0);
    scene.wait_no_walsender();
}

fn second_group(scene: &Scene, walpost: &Walpost) -> Walpost {
    let mut second = walpost.twin();
    second.set("postgres.slot", format!("{}_copy", scene.tag));
    second.set("postgres.group", "copy");
    second
}

#[test]
fn a_kept_slot_that_lacks_rows_leaves_each_key_with_its_newest_one_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let alter = |verb| {
        scene.sql.run(&format!(
            "ALTER PUBLICATION {} {verb} TABLE outbox",
            scene.tag
        ))
    };
    scene.insert("a", 2);
    scene.sql.run("DELETE FROM outbox WHERE seq = 2");
    alter("DROP");
    scene.insert("a", 1);
    alter("ADD");
    walpost
        .command(&["recover"])
        .expect(0, &["kept slot", "once more"]);
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [1, 3, 1, 2, 1, 3]);
}

#[test]
fn a_slot_that_lacks_no_row_is_the_only_source_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    scene.sql.run(&format!(
        "DELETE FROM outbox WHERE seq = 2; ALTER PUBLICATION {} SET (publish = 'insert')",
        scene.tag
    ));
    walpost.command(&["recover"]).expect(0, &["kept slot"]);
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [1, 2]);
}

#[test]
fn rows_that_were_published_a_moment_before_a_change_are_not_missing_from_the_slot() {
    // A transaction in any database would hold the horizon back.
    let cluster = Cluster::start("autovacuum = off");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    scene.sql.run(&format!(
        "ALTER PUBLICATION {} SET (publish = 'insert')",
        scene.tag
    ));
    run.expect_end(4, &["has changed"], 60);
    scene.wait_no_walsender();
    scene.insert("a", 2);
    scene.sql.run("DELETE FROM outbox WHERE seq = 3; DELETE FROM walpost.mark WHERE lsn > (SELECT min(lsn) FROM walpost.mark)");
    walpost
        .command(&["recover"])
        .expect(0, &["the slot has every row"]);
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [1, 2, 3, 4]);
}

#[test]
fn a_row_that_the_slot_lacks_is_published_although_its_transaction_is_open_during_recover() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let alter = |verb| {
        scene.sql.run(&format!(
            "ALTER PUBLICATION {} {verb} TABLE outbox",
            scene.tag
        ))
    };
    alter("DROP");
    let open = Sql::new(scene.server.superuser(&scene.tag));
    open.run(&format!("BEGIN; {}", scene.rows("a", 1, 0)));
    alter("ADD");
    let mut recover = walpost.spawn(&["recover"]);
    let waits = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'SELECT xid, pid FROM%'";
    until("it waits", 60, || scene.sql.column(waits).pop());
    open.run("COMMIT");
    recover.expect_end(0, &["at most 1 row"], 60);
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [1]);
}

#[test]
fn a_new_table_that_repeats_the_ids_of_waiting_events_does_not_have_these_events() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\ncolumns.event_id = 'seq'\n",
        scene.topic("order")
    ));
    scene.insert("a", 1);
    scene.sql.run("ALTER TABLE outbox RENAME TO old; CREATE TABLE outbox (LIKE old INCLUDING ALL); GRANT SELECT ON outbox TO PUBLIC");
    scene.insert("a", 1);
    scene
        .sql
        .run(&format!("ALTER PUBLICATION {} ADD TABLE outbox", scene.tag));
    walpost
        .command(&["recover"])
        .expect(0, &["the order of a key may change", "SELECT setval("]);
    publish(&scene, &walpost);
    assert_eq!(seqs(&scene, "a"), [2, 1, 2]);
}

#[test]
fn old_rows_of_a_table_that_takes_the_name_are_not_published_unasked() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("a", 2);
    scene
        .sql
        .run("CREATE TABLE archive AS TABLE outbox; GRANT SELECT ON archive TO PUBLIC");
    let walpost = scene.walpost();
    walpost.init();
    scene.sql.run(&format!("DROP TABLE outbox; ALTER TABLE archive RENAME TO outbox; ALTER PUBLICATION {} ADD TABLE outbox", scene.tag));
    walpost.command(&["recover"]).expect(2, &["Old rows of"]);
}

#[test]
fn a_new_publication_is_used_only_after_the_former_one_is_drained_on_every_version() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    scene.sql.run(
        "DELETE FROM outbox; CREATE PUBLICATION own FOR TABLE outbox WITH (publish = 'insert')",
    );
    let mut renamed = walpost.twin();
    renamed.set("postgres.publication", "own");
    renamed
        .command(&["recover"])
        .expect(4, &[&format!("back to {}", scene.tag)]);
    publish(&scene, &walpost);
    renamed.command(&["recover"]).expect(0, &["kept slot"]);
    assert_eq!(seqs(&scene, "a"), [1, 2]);
}

#[test]
fn each_restored_slot_asks_and_its_first_choice_has_a_backdated_row() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene.insert_row(&[("occurred_at", "'2020-01-01Z'")]);
    let first = scene.walpost();
    let second = second_group(&scene, &first);
    first.init();
    second.init();
    leave_horizon(&scene, &first);
    scene.insert_row(&[("occurred_at", "'2021-01-01Z'")]);
    scene.wait_no_walsender();
    // As in a cluster from the same image, whose positions are lower.
    scene.sql.run(
        "SELECT pg_drop_replication_slot(slot) FROM walpost.slot; UPDATE outbox SET payload = payload;
         UPDATE walpost.mark SET at = at; UPDATE walpost.slot SET confirmed_lsn = 'FFF/0'",
    );
    let time = "2021-01-01T00:00:00Z";
    for walpost in [first, second] {
        let choice = format!("publish: `walpost recover --since {time}");
        walpost.command(&["recover"]).expect(2, &[&choice]);
        walpost
            .command(&["recover", "--since", time])
            .expect(0, &["at most 1 row again"]);
    }
}

#[test]
fn after_a_restore_in_place_the_slot_is_dropped_only_on_the_operators_word() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    publish(&scene, &walpost);
    let dump = scene.server.dump(&scene.tag, &["--clean"]).unwrap();
    scene.server.load(&scene.tag, &dump);
    // As a publisher records it when it meets the missing publication.
    scene.sql.run(
        "UPDATE walpost.slot SET publication = publication || jsonb_build_object('missed_after', confirmed_lsn)",
    );
    walpost
        .command(&["recover", "--all"])
        .expect(4, &["only this one has", "--assume-rows-kept"]);
    walpost
        .command(&["recover", "--all", "--assume-rows-kept"])
        .expect(0, &["dropped slot"]);
}

#[test]
fn a_deleted_row_whose_number_is_older_than_the_horizon_keeps_an_undecoded_slot() {
    // A transaction in any database would hold the horizon back.
    let cluster = Cluster::start("autovacuum = off");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    scene.insert("a", 1);
    leave_horizon(&scene, &walpost);
    let open = Sql::new(scene.server.superuser(&scene.tag));
    open.run("BEGIN; SELECT pg_current_xact_id(), nextval('outbox_seq_seq')");
    leave_horizon(&scene, &walpost);
    scene.sql.run(&format!("DROP PUBLICATION {}", scene.tag));
    scene.insert("b", 1);
    scene.sql.run(&format!(
        "CREATE PUBLICATION {} FOR TABLE outbox WITH (publish = 'insert')",
        scene.tag
    ));
    open.run(
        "INSERT INTO outbox (seq, aggregate_type, aggregate_id, event_type, payload) OVERRIDING SYSTEM VALUE
           VALUES (2, 'order', 'a', 'x', '{}');
         DELETE FROM outbox WHERE seq = 2; COMMIT",
    );
    walpost
        .command(&["recover"])
        .expect(4, &["only this one has"]);
}

#[test]
fn a_copied_table_is_neither_published_unasked_nor_cleaned_up() {
    let scene = Scene::new();
    scene.create_table("jsonb");
    scene.insert("a", 2);
    let walpost = scene.walpost();
    walpost.init();
    scene.sql.run(&format!(
        "ALTER TABLE outbox RENAME TO old; CREATE TABLE outbox AS TABLE old; ALTER TABLE outbox ADD PRIMARY KEY (seq);
         GRANT SELECT ON outbox TO PUBLIC; ALTER PUBLICATION {} ADD TABLE outbox; UPDATE walpost.slot SET confirmed_lsn = consistent_point",
        scene.tag
    ));
    walpost.command(&["recover"]).expect(2, &["Old rows of"]);
    let holds = "SELECT count(*) FROM walpost.horizon('outbox') WHERE lsn IS NULL";
    assert_eq!(scene.sql.number(holds), 1);
}

#[test]
fn a_second_group_spares_the_publication_and_may_include_rows_that_clean_up_has_left() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    let mut second = second_group(&scene, &walpost);
    let mut narrow = second.twin();
    narrow.set("outbox.where", "event_type = 'X'");
    let said = narrow
        .command(&["init"])
        .expect(4, &["`postgres.publication` to a new name"]);
    assert!(!said.err.contains("ALTER"), "{}", said.err);
    scene.insert_row(&[("occurred_at", "'2020-01-01Z'")]);
    scene.sql.run("INSERT INTO walpost.cleanup (outbox, last_at, removed_rows) VALUES ('public.outbox', now(), 1)");
    second.set("outbox.order_by", "occurred_at");
    second
        .command(&["init", "--include-existing"])
        .expect(0, &[]);
}

#[test]
fn the_backfill_of_a_table_is_given_up_with_it() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.sql.run("INSERT INTO walpost.backfill (slot, outbox, reason) SELECT slot, 'public.gone', 'backfill' FROM walpost.slot");
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &["backfill of public.gone stays unfinished"]);
    assert_eq!(scene.sql.number("SELECT count(*) FROM walpost.backfill"), 0);
}

#[test]
fn the_recipe_for_partitioning_repeats_no_event_and_publishes_no_old_row_on_every_version() {
    // A transaction in any database would make the old rows look recent.
    let cluster = Cluster::start("autovacuum = off");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    scene.create_table("jsonb");
    scene.insert("a", 2);
    let walpost = scene.ready(1);
    let mut ids = scene.insert("a", 2);
    let recipe = examples::sql(Page::TableChanges, "Partition or replace the outbox table");
    let recipe = recipe
        .replace("walpost", &scene.tag)
        .replace("10000000", "6");
    scene
        .sql
        .run(&format!("SET ROLE walpost; {recipe} RESET ROLE"));
    ids.extend(scene.insert("a", 2));
    walpost.command(&["recover"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    let records = scene.records();
    assert_eq!(Vec::from_iter(records.iter().map(|r| r.event_id())), ids);
}
