//! A failover loses transactions whose events are published: the publisher, `audit` and `find` say so.

use std::{fs, process::Command, time::Duration};

use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};
use serde_json::{Value, json};
use walpost::cli::docs::Page;

use crate::{
    consume::producer,
    harness::{
        Scene, Walpost, block_on,
        kafka::Kafka,
        postgres::{Cluster, bin},
        process::new_folder,
        until,
    },
    manual::examples,
};

const HEADING: &str = "Events that a failover has undone";
const LOSSY_FAILOVERS: &str = "walpost_lossy_failovers_total";

/// Returns a stopped standby that has all commits so far.
fn stopped_standby(primary: &mut Cluster) -> Cluster {
    let mut standby = primary.standby();
    standby.stop();
    standby
}

fn audit(walpost: &Walpost, code: i32) -> Value {
    let output = walpost.command(&["audit", "--values", "--json"]);
    output.expect(code, &[]).json()["outboxes"][0].take()
}

fn state_of(walpost: &Walpost, id: &str, code: i32) -> Value {
    let output = walpost.command(&["find", id, "--json"]);
    output.expect(code, &[]).json()["state"].take()
}

/// Sends an event as the publisher of a database would whose WAL is far ahead of ours.
fn publish_from_other_database(scene: &Scene) {
    let header = |key, value| Header {
        key,
        value: Some(value),
    };
    let headers = OwnedHeaders::new()
        .insert(header("event_id", "theirs"))
        .insert(header("wal_position", "FF/0:1"));
    let (producer, topic) = (producer(scene), scene.topic("foreign"));
    let record = FutureRecord::to(&topic).key("theirs").payload("{}");
    let sent = producer.send(record.headers(headers), Duration::from_secs(60));
    block_on(sent).expect("an acknowledgement");
}

/// Raises the order's version, and writes its event. Returns the event's id.
fn change_order(scene: &Scene, id: &str, state: &str) -> String {
    let change = format!(
        "WITH o AS (
           INSERT INTO orders VALUES ('{id}', 1, '{state}')
           ON CONFLICT (id) DO UPDATE SET version = orders.version + 1, state = excluded.state RETURNING *)
         INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
         SELECT 'order', id, version, 'OrderChanged', to_jsonb(o) FROM o RETURNING event_id"
    );
    scene.sql.value(&change).expect("an event id")
}

/// Runs the manual's script on the report of an audit.
fn repair(scene: &Scene, walpost: &Walpost) {
    let folder = new_folder("repair");
    let json = walpost.command(&["audit", "--json"]).out;
    fs::write(folder.join("audit.json"), json).unwrap();
    let script = examples::sql(Page::Find, HEADING);
    let script = script.replace("outbox.event.order", &scene.topic("order"));
    fs::write(folder.join("repair.sql"), script).unwrap();
    let mut psql = Command::new(bin("psql"));
    psql.current_dir(&folder).arg(scene.server.url(&scene.tag));
    let repair = psql.args(["-v", "ON_ERROR_STOP=1", "-f", "repair.sql"]);
    let repaired = repair.output().expect("psql");
    assert!(repaired.status.success(), "{repaired:?}");
}

#[test]
fn undone_keys_are_named_and_the_manuals_script_repairs_a_read_model() {
    let mut primary = Cluster::start("");
    let scene = Scene::on(primary.server.clone(), Kafka::shared());
    let (tag, topic) = (&scene.tag, scene.topic("order"));
    let mut walpost = scene.ready(1);
    walpost.exits_on_stop = false;
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'\n[[consumer]]\nname = '{tag}'\ntopic = '{topic}'\n\
         from = 'earliest'\nversion = 'aggregate_version'\nfunction = 'public.show'\n"
    ));
    scene.sql.run(
        "CREATE TABLE orders (id text PRIMARY KEY, version bigint, state text); CREATE TABLE shown (id text PRIMARY KEY, state text);
         GRANT ALL ON orders, shown TO PUBLIC;
         CREATE FUNCTION show(e walpost.event) RETURNS void LANGUAGE sql AS $$
           INSERT INTO public.shown VALUES (e.key, e.payload->>'state') ON CONFLICT (id) DO UPDATE SET state = excluded.state $$",
    );
    let mut run = scene.started(&walpost);
    change_order(&scene, "changed", "placed");
    let kept = change_order(&scene, "kept", "placed");
    scene.wait_confirmed(60);
    let mut standby = stopped_standby(&mut primary);
    let undone = change_order(&scene, "changed", "paid");
    change_order(&scene, "changed", "shipped");
    // These are more keys than an audit has examples.
    for number in 10..40 {
        change_order(&scene, &format!("gone-{number}"), "placed");
    }
    scene.wait_confirmed(60);
    primary.crash();
    standby.succeed(&primary);

    // The publisher reports it during its pause, which an operator may end by a restart.
    run.wait_says("a failover has undone published events", 60);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    walpost.wait_ready();
    let later = change_order(&scene, "changed", "cancelled");
    scene.wait_confirmed(60);
    assert_eq!(walpost.metric(LOSSY_FAILOVERS, ""), Some(1.0));
    for record in scene.records() {
        let expected = (record.event_id() == later).then_some("2");
        assert_eq!(record.header("wal_timeline"), expected);
    }

    // The consumer has the undone events, and skips the real version 2 as stale.
    let twin = walpost.twin();
    let _consumer = twin.spawn(&["consume"]);
    let shown = "SELECT id || ' ' || state FROM shown WHERE state IS NOT NULL ORDER BY id";
    let is_read = format!("SELECT 1 FROM walpost.inbox WHERE event_id LIKE '{later}%'");
    until("the consumer has read all", 60, || {
        scene.sql.value(&is_read)
    });
    assert_eq!(scene.sql.column(shown)[0], "changed shipped");
    assert_eq!(state_of(&walpost, &undone, 3), "undone");
    scene
        .sql
        .run("DELETE FROM outbox WHERE aggregate_id = 'kept'");
    for id in [&kept, &later] {
        assert_eq!(state_of(&walpost, id, 0), "published");
    }

    let report = audit(&walpost, 3);
    let faults = report["faults"].as_object().unwrap().values();
    assert_eq!(
        faults.filter_map(Value::as_u64).sum::<u64>(),
        32,
        "{report}"
    );
    assert_eq!(report["faults"]["undone"], 32);
    let changed =
        json!({"topic": topic, "key": "changed", "records": 2, "reused_ids": 0, "version": 3});
    assert_eq!(report["undone_keys"][0], changed);
    let text = walpost.command(&["audit"]).expect(3, &["32 undone"]).out;
    assert!((10..40).all(|number| text.contains(&format!("gone-{number}"))));
    assert!(!text.contains("kept"), "{text}");

    repair(&scene, &walpost);
    until("the read model agrees with the database", 60, || {
        (scene.sql.column(shown) == ["changed cancelled", "kept placed"]).then_some(())
    });
    run.stop(0);
}

#[test]
fn an_undone_event_is_found_in_a_topic_without_rows_and_hides_no_row_with_its_id_on_every_version()
{
    let mut primary = Cluster::start("");
    let scene = Scene::on(primary.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    scene.create_topic("rare", 1, &[]);
    scene.create_topic("foreign", 1, &[]);
    let mut run = scene.started(&walpost);
    let mut standby = stopped_standby(&mut primary);
    publish_from_other_database(&scene);
    let reused = scene.insert("first", 1).remove(0);
    scene.insert_row(&[("aggregate_type", "'rare'"), ("aggregate_id", "'lonely'")]);
    scene.wait_confirmed(60);
    run.kill();
    primary.crash();
    standby.succeed(&primary);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);

    let mut run = scene.started(&walpost);
    run.wait_says("names the keys to repair", 60);
    scene.wait_confirmed(60);
    assert_eq!(walpost.metric(LOSSY_FAILOVERS, ""), Some(0.0));
    run.stop(0);
    publish_from_other_database(&scene);
    scene.insert_row(&[("event_id", &format!("'{reused}'"))]);
    assert_eq!(state_of(&walpost, &reused, 0), "waiting");
    let report = audit(&walpost, 3);
    assert_eq!(
        (&report["found"], &report["pending"]),
        (&json!(0), &json!(1))
    );
    let keys = report["undone_keys"].as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(keys.map(|it| &it["key"])),
        ["first", "lonely"]
    );

    // A period after the failover has no fault, and a refused history gives none either.
    let now = scene.sql.value("SELECT to_json(now()) #>> '{}'").unwrap();
    walpost.command(&["audit", "--from", &now]).expect(0, &[]);
    let remove = "COPY (SELECT WHERE false) TO PROGRAM 'rm pg_wal/00000002.history'";
    scene.sql.run(remove);
    let unknown = ["may have undone", "refuses TIMELINE_HISTORY"];
    walpost.command(&["audit"]).expect(0, &unknown);
}

#[test]
fn the_keys_of_events_that_reuse_an_undone_id_are_named_and_repaired() {
    let mut primary = Cluster::start("");
    let scene = Scene::on(primary.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(3);
    let topic = scene.topic("{aggregate_type}");
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'\ncolumns = {{ event_id = 'seq' }}\n"
    ));
    scene.create_topic("rare", 1, &[]);
    scene.sql.run(
        "CREATE TABLE orders (id text PRIMARY KEY, version bigint, state text); GRANT ALL ON orders TO PUBLIC",
    );
    let mut run = scene.started(&walpost);
    let mut standby = stopped_standby(&mut primary);
    scene.insert_row(&[("aggregate_type", "'rare'"), ("aggregate_id", "'lost'")]);
    scene.insert("lost", 3);
    scene.wait_confirmed(60);
    run.kill();
    primary.crash();
    standby.succeed(&primary);

    // The first comes from the backfill, and the second from the stream.
    change_order(&scene, "in-gap", "placed");
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let _run = scene.started(&walpost);
    scene.wait_confirmed(60);
    change_order(&scene, "streamed", "placed");
    scene.sql.run(examples::sql(Page::Find, "Reused event ids"));
    change_order(&scene, "unharmed", "placed");
    walpost.command(&["drain"]).expect(0, &[]);

    let report = audit(&walpost, 3);
    assert_eq!(report["faults"]["undone"], 4, "{report}");
    let key = |kind, key, records, reused_ids, version: Option<i64>| json!({"topic": scene.topic(kind), "key": key, "records": records, "reused_ids": reused_ids, "version": version});
    let keys = [
        key("order", "in-gap", 0, 1, Some(1)),
        key("order", "lost", 3, 0, None),
        key("order", "streamed", 0, 1, Some(1)),
        key("rare", "lost", 1, 0, None),
    ];
    assert_eq!(report["undone_keys"], json!(keys));
    let line = "key \"streamed\": 1 reused id, up to version 1";
    walpost.command(&["audit"]).expect(3, &[line]);

    let note = "an event that a failover has undone had its id";
    let found = walpost.command(&["find", "1"]);
    found.expect(0, &["published", note, &scene.topic("rare")]);
    let found = walpost.command(&["find", "--key", "streamed"]);
    found.expect(0, &["published", note]);
    let found = walpost.command(&["find", "--key", "unharmed"]);
    assert!(!found.expect(0, &["published"]).out.contains("undone"));

    repair(&scene, &walpost);
    let corrected = "SELECT aggregate_id FROM outbox WHERE event_type = 'OrderCorrected' AND seq > 4 ORDER BY 1";
    assert_eq!(scene.sql.column(corrected), ["in-gap", "streamed"]);
}

/// Publishes an event that a backup has, and one of key `lost` that it lacks. Returns the ids of both.
fn publish_around(scene: &Scene, walpost: &Walpost, back_up: impl FnOnce()) -> [String; 2] {
    let publish = |key| {
        let mut run = scene.started(walpost);
        let id = scene.insert(key, 1).remove(0);
        scene.wait_confirmed(60);
        run.stop(0);
        id
    };
    let kept = publish("kept");
    // As after a clean-up, only its position shows that it is not undone.
    scene.sql.run("DELETE FROM outbox");
    back_up();
    [kept, publish("lost")]
}

#[test]
fn a_restore_without_a_new_timeline_undoes_events_but_no_backdated_one_on_every_version() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let mut backup = None;
    let [kept, lost] = publish_around(&scene, &walpost, || {
        // The restored server replays WAL, as that of a base backup does.
        cluster.crash();
        backup = Some(cluster.backup());
    });
    let before = scene.sql.value("SELECT quote_literal(now())").unwrap();
    cluster.restore(backup.unwrap());

    // Before `recover`, this looks like a crash, as the start of a snapshot does for good.
    let doubt = ["for 1 records it is unknown", "may be of undone events"];
    let text = walpost.command(&["audit"]).expect(0, &doubt).out;
    assert!(!text.contains("no fault"), "{text}");
    let found = walpost.command(&["find", &lost]);
    found.expect(0, &["it is unknown whether"]);

    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let mut run = scene.started(&walpost);
    let backdated = scene.insert_row(&[("occurred_at", &before)]);
    scene.wait_confirmed(60);
    run.stop(0);
    cluster.stop();
    cluster.restart();
    let report = audit(&walpost, 3);
    assert_eq!(report["faults"]["undone"], 1, "{report}");
    assert_eq!(report["undone_keys"][0]["key"], "lost");
    assert_eq!(report["notes"], json!([]));
    assert_eq!(state_of(&walpost, &lost, 3), "undone");
    for id in [&kept, &backdated] {
        assert_eq!(state_of(&walpost, id, 0), "published");
    }
}

#[test]
fn a_crash_and_a_lost_slot_undo_nothing() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    publish_around(&scene, &walpost, || ());
    scene.sql.run("DELETE FROM outbox");
    let before = scene.sql.value("SELECT quote_literal(now())").unwrap();
    cluster.crash();
    cluster.restart();
    scene
        .sql
        .run("SELECT pg_drop_replication_slot(slot) FROM walpost.slot");
    walpost.command(&["recover", "--detach"]).expect(0, &[]);

    let mut run = scene.started(&walpost);
    let backdate = |key| scene.insert_row(&[("aggregate_id", key), ("occurred_at", &before)]);
    backdate("'stays'");
    scene.insert("later", 1);
    // Its place in the partition shows that it came after the start.
    backdate("'deleted'");
    scene.wait_confirmed(60);
    run.stop(0);
    scene
        .sql
        .run("DELETE FROM outbox WHERE aggregate_id = 'deleted'");
    assert_eq!(audit(&walpost, 0)["notes"], json!([]));
}

#[test]
fn records_without_a_position_raise_a_doubt_only_if_they_lack_their_rows() {
    let mut primary = Cluster::start("");
    let scene = Scene::on(primary.server.clone(), Kafka::shared());
    let walpost = scene.ready(1);
    let mut run = scene.started(&walpost);
    scene.insert("streamed", 1);
    scene.insert("replayed", 1);
    scene.wait_confirmed(60);
    run.stop(0);
    let replay = ["replay", "--key", "replayed"];
    walpost.command(&replay).expect(0, &[]);
    let mut standby = stopped_standby(&mut primary);
    primary.crash();
    standby.succeed(&primary);
    scene.insert("in-gap", 1);
    walpost.command(&["recover", "--detach"]).expect(0, &[]);
    let mut run = scene.started(&walpost);
    scene.wait_confirmed(60);
    run.stop(0);

    scene
        .sql
        .run("DELETE FROM outbox WHERE aggregate_id <> 'replayed'");
    assert_eq!(audit(&walpost, 0)["notes"], json!([]));
    scene.sql.run("DELETE FROM outbox");
    let doubt = ["for 1 records it is unknown", "has no `wal_position`"];
    walpost.command(&["audit"]).expect(0, &doubt);
}

#[test]
fn a_clean_promotion_undoes_nothing_and_a_dead_letter_gets_the_new_timeline() {
    let mut cluster = Cluster::start("");
    let scene = Scene::on(cluster.server.clone(), Kafka::shared());
    let mut walpost = scene.ready(1);
    walpost.set("delivery.setup_retry_for", "1s");
    let mut run = scene.started(&walpost);
    let dead = scene.insert_row(&[("aggregate_type", "'late'")]);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    cluster.fail_over(None);
    run.wait_says("the server was promoted to timeline 2", 60);
    scene.insert("a", 1);
    scene.create_topic("late", 1, &[]);
    let record = until("the dead letter is published", 90, || {
        let mut records = scene.records().into_iter();
        records.find(|record| record.event_id() == dead)
    });
    assert_eq!(record.header("wal_timeline"), Some("2"));
    scene.wait_confirmed(60);
    assert_eq!(walpost.metric(LOSSY_FAILOVERS, ""), Some(0.0));
    assert_eq!(audit(&walpost, 0)["notes"], json!([]));
    run.stop(0);
}
