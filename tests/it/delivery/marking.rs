//! With keys `unsent` and `mark_sent`, a row is marked once the broker has its event, and never before.

mod entries;
mod lag;

use std::collections::HashSet;

use crate::harness::{Scene, Walpost, always, kafka::Kafka, postgres::Cluster, sql::quote, until};

/// Longer than the time between two rounds.
const ROUND: u64 = 6;

/// The relay's table, topic `order`, and a configuration with the two keys. No `init` yet.
fn relayed(scene: &Scene) -> Walpost {
    scene.create_table("jsonb");
    scene.create_topic("order", 1, &[]);
    scene
        .sql
        .run("ALTER TABLE outbox ADD status text NOT NULL DEFAULT 'READY'");
    let mut walpost = scene.walpost();
    walpost
        .set("outbox.unsent", "status <> 'SENT'")
        .set("outbox.mark_sent", "status = 'SENT'");
    walpost
}

fn insert(scene: &Scene, kind: &str, key: &str, status: &str) -> String {
    let [kind, key, status] = [kind, key, status].map(|text| quote(Some(text)));
    scene.insert_row(&[
        ("aggregate_type", &kind),
        ("aggregate_id", &key),
        ("status", &status),
    ])
}

fn unsent(scene: &Scene) -> Vec<String> {
    let text = "SELECT event_id::text FROM outbox WHERE status <> 'SENT' ORDER BY seq";
    scene.sql.column(text)
}

#[track_caller]
fn wait_unsent(scene: &Scene, left: &[String]) {
    until(format_args!("only {left:?} are unsent"), 60, || {
        (unsent(scene) == left).then_some(())
    });
}

#[track_caller]
fn assert_stay_unsent(scene: &Scene, ids: &[String]) {
    always("the rows stay unsent", ROUND, || {
        let unsent = unsent(scene);
        ids.iter().all(|id| unsent.contains(id))
    });
}

fn published(scene: &Scene) -> Vec<String> {
    let records = scene.records();
    Vec::from_iter(records.iter().map(|record| record.event_id().to_owned()))
}

#[track_caller]
fn assert_marked_are_published(scene: &Scene) {
    let marked = "SELECT event_id::text FROM outbox WHERE status = 'SENT'";
    let marked = scene.sql.column(marked);
    let published = HashSet::<String>::from_iter(published(scene));
    assert!(!marked.is_empty() && marked.iter().all(|id| published.contains(id)));
}

#[test]
fn init_requests_only_the_unsent_rows_and_refuses_doubtful_ones() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    let dead = insert(&scene, "order", "a", "DEAD");
    insert(&scene, "order", "a", "SENT");
    insert(&scene, "order", "b", "SENT");
    let ready = insert(&scene, "order", "b", "READY");
    let overtaken = "1 unsent row whose key has a later row that was sent (seq 1)";
    let checked = walpost.command(&["check"]);
    checked.expect(0, &[overtaken, "(seq) WHERE status <> 'SENT'"]);
    walpost
        .command(&["init"])
        .expect(4, &[overtaken, "--force"]);

    walpost.set("outbox.unsent", "nullif(status, 'DEAD') <> 'SENT'");
    let refused = walpost.command(&["init"]);
    refused.expect(4, &["`unsent` is NULL for 1 row"]);
    walpost.set("outbox.unsent", "state <> 'SENT'");
    let checked = walpost.command(&["check"]);
    checked.expect(3, &["column \"state\" does not exist"]);
    assert!(scene.slot().is_none());

    walpost.set("outbox.unsent", "status <> 'SENT'");
    let forced = walpost.command(&["init", "--force"]);
    forced.expect(0, &["first publishes the 2 unsent rows"]);
    // The request outlasts a slot that is lost before it is carried out.
    scene.drop_slot();
    let later = insert(&scene, "order", "c", "READY");
    let refused = walpost.command(&["recover", "--since", "1h"]);
    refused.expect(2, &["still to be published"]);
    let recovered = walpost.command(&["recover", "--detach"]);
    recovered.expect(0, &["at most 3 rows"]);
    let _run = scene.started(&walpost);
    wait_unsent(&scene, &[]);
    assert_eq!(published(&scene), [dead, ready, later]);

    let mut second_group = walpost.twin();
    second_group
        .set("postgres.group", "second")
        .set("postgres.slot", format!("{}_second", scene.tag));
    let initialised = second_group.command(&["init"]);
    initialised.expect(0, &["holds 5 rows from before the slot"]);
}

#[test]
fn a_dead_letter_and_an_accepted_gap_stay_unsent_on_every_version() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost
        .set("cleanup.mode", "delete")
        .set("delivery.setup_retry_for", "100ms")
        .init();
    let mut run = scene.started(&walpost);
    run.stop(0);
    let gap = insert(&scene, "order", "gap", "READY");
    scene.drop_slot();
    walpost.command(&["recover", "--accept-gap"]).expect(0, &[]);
    // An update makes the row look newer than the slot.
    scene.sql.run("UPDATE outbox SET status = 'RETRY'");
    let _run = scene.started(&walpost);
    let letter = insert(&scene, "parcel", "a", "READY");
    scene.insert("b", 3);
    wait_unsent(&scene, &[gap.clone(), letter]);
    assert_marked_are_published(&scene);

    let before_slot = "1 unsent row from before the slot";
    walpost.command(&["check"]).expect(3, &[before_slot]);
    let refused = walpost.command(&["cleanup", "--before-slot", "--yes"]);
    refused.expect(1, &[before_slot]);
    scene
        .sql
        .run("SELECT walpost.ignore(id, 'test') FROM walpost.dead_letter");
    wait_unsent(&scene, &[gap]);
}

#[test]
fn a_mark_that_would_do_harm_is_rolled_back() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    scene.sql.run(&format!(
        "SET ROLE {}; ALTER TABLE outbox RENAME TO pattern;
         CREATE TABLE outbox (LIKE pattern INCLUDING DEFAULTS INCLUDING IDENTITY, shelf text) PARTITION BY LIST (shelf);
         CREATE TABLE sent PARTITION OF outbox FOR VALUES IN ('SENT'); CREATE TABLE rest PARTITION OF outbox DEFAULT;
         CREATE FUNCTION shelve() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.shelf := new.status; RETURN new; END';
         CREATE TRIGGER shelve BEFORE UPDATE ON rest FOR EACH ROW EXECUTE FUNCTION shelve(); RESET ROLE",
        scene.server.publisher_name()
    ));
    walpost.init();
    let ids = scene.insert("a", 2);
    let mut run = scene.started(&walpost);
    run.wait_says("moves rows to another partition", 60);
    run.stop(0);
    let before = published(&scene);
    walpost.set("outbox.mark_sent", "status = 'DONE'");
    scene.sql.run("UPDATE walpost.to_mark SET due_at = now()");
    let mut run = scene.started(&walpost);
    run.wait_says("does not make `unsent` false", 60);
    scene.wait_confirmed(60);
    let ready = "SELECT event_id::text FROM rest WHERE status = 'READY' ORDER BY seq";
    assert_eq!((scene.sql.column(ready), published(&scene)), (ids, before));
}

#[test]
fn no_row_is_marked_until_each_shard_has_passed_it() {
    let scene = Scene::new();
    let mut first = relayed(&scene);
    first.set("postgres.shard", "1/2");
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        first.command(&["init"]).expect(2, &["PostgreSQL 15"]);
        return;
    }
    let mut second = first.twin();
    second.set("postgres.shard", "2/2");
    first.init();
    let _run = first.start();
    let ids = Vec::from_iter((0..20).flat_map(|key| scene.insert(&key.to_string(), 1)));
    scene.wait_records(1);
    // This shard begins late, and finds its rows unsent.
    second.init();
    assert_stay_unsent(&scene, &ids);
    let _run = second.start();
    wait_unsent(&scene, &[]);
    assert_marked_are_published(&scene);
}

/// A row waits for its topic or its queue, and the slot with it.
fn a_row_waits_for_the_broker(scene: &Scene, walpost: &Walpost) {
    walpost.init();
    let _run = scene.started(walpost);
    scene.insert("a", 2);
    wait_unsent(scene, &[]);
    let waiting = insert(scene, "parcel", "b", "READY");
    assert_stay_unsent(scene, &[waiting]);
    scene.create_topic("parcel", 1, &[]);
    wait_unsent(scene, &[]);
    until("the broker shows all events", 60, || {
        (HashSet::<String>::from_iter(published(scene)).len() == 3).then_some(())
    });
}

#[test]
fn a_row_is_marked_after_its_transaction_in_kafka() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    let receipts = scene.topic("receipts");
    walpost
        .set("delivery.guarantee", "exactly-once")
        .set("delivery.receipts_topic", receipts.as_str());
    a_row_waits_for_the_broker(&scene, &walpost);
    scene.kafka.delete(&[receipts]);
}

#[cfg(feature = "rabbitmq")]
#[test]
fn a_row_is_marked_after_rabbitmq_has_confirmed_it() {
    let scene = Scene::rabbitmq();
    a_row_waits_for_the_broker(&scene, &relayed(&scene));
}

#[test]
fn a_failover_and_a_restore_mark_nothing_that_is_unpublished() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = relayed(&scene);
    // The publisher stays while its slot is missing.
    walpost.exits_on_stop = false;
    // Marking gives these rows a transaction that is newer than the last horizon.
    let old = scene.sql.column(&scene.rows("old", 2000, 0));
    walpost.init();
    let mut run = scene.started(&walpost);
    wait_unsent(&scene, &[]);
    run.kill();
    let mut gap = scene.insert("a", 2);
    let backup = cluster.backup();
    let _run = scene.started(&walpost);
    // The restored server reaches none of these positions.
    scene.noise(&scene.sql, 1);
    scene.wait_confirmed(60);

    cluster.restore(backup);
    gap.extend(scene.insert("b", 2));
    assert_stay_unsent(&scene, &gap);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    wait_unsent(&scene, &[]);
    assert_marked_are_published(&scene);

    cluster.fail_over(Some(&scene.tag));
    scene.insert("c", 2);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    wait_unsent(&scene, &[]);
    assert_marked_are_published(&scene);
    let repeats = published(&scene).into_iter().filter(|id| *id == old[0]);
    assert_eq!(repeats.count(), 1);
}

#[test]
fn rows_that_a_dump_has_restored_in_place_stay_unsent_until_they_are_published() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.exits_on_stop = false;
    walpost.init();
    let mut run = scene.started(&walpost);
    run.stop(0);
    let ids = scene.insert("a", 3);
    let dump = scene.server.dump(&scene.tag, &["--clean"]).expect("a dump");
    scene.server.load(&scene.tag, &dump);
    let mut run = walpost.start();
    run.wait_says("walpost recover", 60);
    assert_stay_unsent(&scene, &ids);
    let recover = ["recover", "--all", "--force", "--detach"];
    walpost.command(&recover).expect(0, &[]);
    wait_unsent(&scene, &[]);
    assert_marked_are_published(&scene);
}

#[test]
fn keys_that_could_mark_an_unpublished_row_are_refused() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    for (key, value, why) in [
        ("outbox.mark_sent", "", "both or neither"),
        ("outbox.order_by", "", "`unsent` needs `order_by`"),
        ("outbox.where", "event_type = 'T'", "where_is_constant"),
        (
            "outbox.unsent",
            "status = 'READY' AND due <= NOW ()",
            "depends on the time",
        ),
        ("outbox.unsent", "a) OR (b", "`unsent` has a ) without"),
    ] {
        let refused = walpost.twin().set(key, value).command(&["init"]);
        refused.expect(2, &[why]);
    }
}

#[test]
fn a_row_for_which_unsent_is_null_counts_as_unsent() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.unsent", "nullif(status, 'NEW') <> 'SENT'");
    let old = insert(&scene, "order", "a", "NEW");
    let forced = walpost.command(&["init", "--force"]);
    forced.expect(0, &["first publishes the 1 unsent row"]);
    let mut run = scene.started(&walpost);
    scene.wait_records(1);
    scene.wait_confirmed(60);
    run.stop(0);
    let checked = walpost.command(&["check"]);
    checked.expect(0, &["`unsent` is NULL for 1 row"]);

    scene.drop_slot();
    let gap = insert(&scene, "order", "a", "NEW");
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    until("the gap is published", 60, || {
        published(&scene).contains(&gap).then_some(())
    });
    assert_eq!(published(&scene)[0], old);
}

#[test]
fn a_row_that_the_backfill_has_left_out_stays_unsent() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.unsent", "status = 'READY'");
    let left_out = ["a", "b"].map(|key| insert(&scene, "order", key, "DEAD"));
    insert(&scene, "order", "c", "READY");
    walpost.init();
    let mut run = scene.started(&walpost);
    scene.wait_records(1);
    let retry = "UPDATE outbox SET status = 'READY' WHERE aggregate_id = 'a'";
    scene.sql.run(retry);
    scene.insert("d", 1);
    wait_unsent(&scene, &left_out);
    run.stop(0);

    walpost.set("outbox.unsent", "status <> 'SENT'");
    scene.insert("e", 1);
    let mut run = scene.started(&walpost);
    wait_unsent(&scene, &left_out);
    assert_marked_are_published(&scene);
    run.wait_says("2 stray rows, from seq 1 on", 60);
    run.stop(0);

    walpost
        .set("cleanup.mode", "delete")
        .set("cleanup.keep", "0s")
        .set("cleanup.every", "");
    crate::commands::cleanup::publish(&scene, &walpost);
    let cleaned = walpost.command(&["cleanup"]);
    cleaned.expect(0, &["removed 3 rows; left: 2 unsent"]);
    assert_eq!(unsent(&scene), left_out);
}

#[test]
fn a_row_that_a_trigger_refuses_is_named_and_keeps_no_other_one_unsent() {
    let scene = Scene::new();
    let walpost = relayed(&scene);
    // The error has a position, and quotes the row.
    scene.sql.run(
        "CREATE FUNCTION guard() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN EXECUTE 'SELECT ' || old.aggregate_id; RETURN new; END $$;
         CREATE TRIGGER guard BEFORE UPDATE ON outbox FOR EACH ROW WHEN (old.status = 'DEAD') EXECUTE FUNCTION guard()",
    );
    scene.insert("a", 2);
    let refused = insert(&scene, "order", "hush_hush", "DEAD");
    scene.insert("b", 8);
    walpost.init();
    let mut run = scene.started(&walpost);
    run.wait_says("the row with seq 3 stays unsent", 60);
    assert_eq!(unsent(&scene), [refused]);
    assert!(!run.says("hush_hush"));
    until("the refusal is shown", 60, || {
        (walpost.metric("walpost_marking_failing", "")? == 1.0).then_some(())
    });
    let status = walpost.command(&["status"]);
    status.expect(0, &["rows stay unsent", "the row with seq 3"]);
}

#[test]
fn a_request_for_the_unsent_rows_needs_the_keys_unless_an_old_release_has_stored_it() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    let ids = ["SENT", "READY"].map(|status| insert(&scene, "order", "a", status));
    walpost.init();
    walpost.set("outbox.unsent", "").set("outbox.mark_sent", "");
    let refused = walpost.command(&["run"]);
    refused.expect(4, &["set `unsent` and `mark_sent` again"]);
    // Before version 5 of the schema, a request for all rows looked like this.
    scene.sql.run("UPDATE walpost.backfill SET reached = NULL");
    let _run = scene.started(&walpost);
    scene.wait_records(2);
    assert_eq!(published(&scene), ids);
}

#[test]
fn new_rows_are_marked_beside_a_gap_whatever_orders_them() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.set("outbox.order_by", "event_id").init();
    scene.drop_slot();
    let gap = insert(&scene, "order", "gap", "READY");
    walpost.command(&["recover", "--accept-gap"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.insert("a", 3);
    wait_unsent(&scene, &[gap]);
}

#[test]
fn another_table_in_the_publication_leaves_the_coverage_of_the_first() {
    let scene = Scene::new();
    let mut walpost = relayed(&scene);
    walpost.init();
    scene.insert("a", 2);
    scene.sql.run(&format!(
        "CREATE TABLE second (LIKE outbox INCLUDING ALL); GRANT SELECT, UPDATE ON second TO PUBLIC;
         ALTER PUBLICATION {} ADD TABLE second",
        scene.tag
    ));
    walpost.tables(&["public.outbox", "public.second"]);
    let accepted = walpost.command(&["init", "--accept-publication"]);
    accepted.expect(0, &[]);
    let whole = "SELECT outbox FROM walpost.covered WHERE since_xid = '0'";
    assert_eq!(scene.sql.column(whole), ["public.outbox"]);
}

#[test]
fn rows_of_a_partition_that_is_attached_empty_are_marked() {
    let scene = Scene::new();
    // On version 14 the publisher stops at an attached partition.
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        return;
    }
    let walpost = relayed(&scene);
    let as_owner = |sql: &str| {
        let role = scene.server.publisher_name();
        scene
            .sql
            .run(&format!("SET ROLE {role}; {sql}; RESET ROLE"));
    };
    as_owner(
        "ALTER TABLE outbox RENAME TO pattern;
         CREATE TABLE outbox (LIKE pattern INCLUDING DEFAULTS INCLUDING IDENTITY) PARTITION BY RANGE (seq);
         CREATE TABLE first PARTITION OF outbox FOR VALUES FROM (1) TO (2); CREATE TABLE second (LIKE pattern)",
    );
    scene.insert("a", 1);
    walpost.init();
    let _run = scene.started(&walpost);
    wait_unsent(&scene, &[]);
    as_owner("ALTER TABLE outbox ATTACH PARTITION second FOR VALUES FROM (2) TO (9)");
    scene.insert("a", 1);
    wait_unsent(&scene, &[]);
}
