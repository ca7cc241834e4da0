//! `walpost find`: each state of an event, with and without its row and its topic.

use std::{net::TcpListener, time::Duration};

use rdkafka::{
    ClientConfig,
    producer::{FutureProducer, Producer as _},
};
use serde_json::{Value, json};

use crate::{
    commands::from_slot::advance,
    consume::send,
    harness::{
        Scene, Walpost, block_on,
        sql::{Sql, quote},
        until, uuid,
    },
};

#[track_caller]
fn find(walpost: &Walpost, id: &str, code: i32) -> Value {
    walpost
        .command(&["find", id, "--json"])
        .expect(code, &[])
        .json()
}

fn fields(answer: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| answer[name].clone()).collect()
}

pub fn publish(scene: &Scene, walpost: &Walpost) {
    let mut run = scene.started(walpost);
    scene.wait_confirmed(60);
    run.stop(0);
}

/// Initialises walpost with a topic whose retention may remove a record of any age.
pub fn with_limit_on_bytes(scene: &Scene) -> Walpost {
    scene.create_topic("order", 1, &[("retention.bytes", "1000000000")]);
    let walpost = scene.walpost();
    walpost.init();
    walpost
}

#[track_caller]
fn assert_at_its_record(scene: &Scene, walpost: &Walpost, typed: &str, id: &str) {
    let records = scene.records();
    let has_id = |name| {
        records
            .iter()
            .find(|record| record.header(name) == Some(id))
    };
    let record = has_id("event_id").or(has_id("id")).expect("its record");
    assert_eq!(
        fields(
            &find(walpost, typed, 0),
            &["state", "event_id", "topic", "partition", "offset"]
        ),
        json!([
            "published",
            id,
            record.topic,
            record.partition,
            record.offset
        ])
    );
}

#[test]
fn each_state_of_an_event_is_told() {
    let scene = Scene::new();
    scene.create_topic("order", 2, &[]);
    let mut walpost = scene.walpost();
    walpost.set("outbox.messages", true).init();
    let published = scene.insert("a", 3).remove(1);
    let keyless = scene.insert_row(&[("aggregate_id", "NULL")]);
    let ahead = scene.insert_row(&[("occurred_at", "now() + interval '3 days'")]);
    let removed = scene.insert("r", 1).remove(0);
    let emit = "SELECT walpost.emit('order', 'e', 'T', '{}')";
    let emitted = scene.sql.value(emit).expect("an event id");
    let refused = scene.insert_row(&[("aggregate_type", "'no topic'")]);
    publish(&scene, &walpost);
    scene.sql.run(&format!(
        "DELETE FROM public.outbox WHERE event_id = '{removed}'"
    ));
    scene.kafka.grow(&scene.topic("order"), 7);
    assert_at_its_record(
        &scene,
        &walpost,
        &format!(" \"{}\"\n", published.to_uppercase()),
        &published,
    );
    for id in [&keyless, &ahead, &removed, &emitted] {
        assert_at_its_record(&scene, &walpost, id, id);
    }

    let letter = scene.sql.number("SELECT id FROM walpost.dead_letter");
    let state = |id: &str, code| fields(&find(&walpost, id, code), &["state", "dead_letter"]);
    assert_eq!(state(&refused, 0), json!(["dead_letter", letter]));
    scene
        .sql
        .run(&format!("SELECT walpost.ignore({letter}, 'test')"));
    assert_eq!(state(&refused, 0), json!(["ignored", letter]));
    for pasted in [removed.replace('-', ""), format!("event_id={{{removed}}};")] {
        assert_at_its_record(&scene, &walpost, &pasted, &removed);
    }
    assert!(find(&walpost, &format!("urn:uuid:{published}."), 0)["row"].is_object());
    walpost
        .command(&["find", &published[..30]])
        .expect(3, &["not a uuid"]);
    assert_eq!(state("no'uuid", 3), json!(["unknown", null]));
    assert_eq!(state(&uuid(), 3), json!(["unknown", null]));
    let pasted = find(&walpost, &format!("\"{published}\","), 0);
    assert!(pasted["row"].is_object(), "{pasted}");
    walpost.command(&["find", " '' "]).expect(2, &["event id"]);

    let (lost, gone) = (
        scene.insert("c", 1).remove(0),
        scene.insert("d", 1).remove(0),
    );
    scene.sql.run(&format!(
        "DELETE FROM public.outbox WHERE event_id = '{gone}'"
    ));
    for id in [&lost, &gone] {
        assert_eq!(state(id, 0), json!(["waiting", null]));
    }
    advance(&scene, &scene.tag);
    let resend = format!("walpost dead-letters resend --event-id {lost}");
    walpost
        .command(&["find", &lost])
        .expect(3, &["missing:", &resend, "behind the later events"]);
}

#[test]
fn the_slot_proves_an_expired_event_but_none_whose_topic_cannot_be_read() {
    let scene = Scene::new();
    let mut walpost = with_limit_on_bytes(&scene);
    let ids = scene.insert("a", 3);
    publish(&scene, &walpost);
    let waiting = scene.insert("a", 1).remove(0);
    scene.kafka.delete_records(&scene.topic("order"), 1);
    let expired = walpost
        .command(&["find", &ids[0], "--json"])
        .expect(0, &["older than the oldest record"]);
    assert_eq!(
        fields(&expired.json(), &["state", "proof", "offset"]),
        json!(["published", "slot", null])
    );
    let is_unread = |walpost: &Walpost, why: &str| {
        let find = walpost.command(&["find", &ids[1], "--timeout", "4s"]);
        find.expect(3, &["unknown: the slot has passed its row", why]);
    };

    let mut denied = walpost.twin();
    scene.kafka.allow_to_see("alice", &scene.topic("order"));
    denied.log_in_as_alice();
    is_unread(&denied, "--operation Read");
    assert_eq!(find(&denied, &waiting, 0)["state"], "waiting");
    denied
        .command(&["audit"])
        .expect(1, &["--operation Read", "3 undecided", "1 pending"]);

    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    walpost.set(
        "kafka.brokers",
        silent.local_addr().expect("its address").to_string(),
    );
    is_unread(&walpost, "cannot reach Kafka");

    // The slot proves nothing about a row that it never had.
    let tag = &scene.tag;
    scene
        .sql
        .run(&format!("ALTER PUBLICATION {tag} DROP TABLE public.outbox"));
    scene.sql.run(
        "INSERT INTO walpost.mark (lsn, xid, at)
         SELECT pg_current_wal_insert_lsn(), pg_snapshot_xmin(pg_current_snapshot()), now()",
    );
    let left_out = scene.insert("a", 1).remove(0);
    scene
        .sql
        .run(&format!("ALTER PUBLICATION {tag} ADD TABLE public.outbox"));
    let is_unknown = |why: &str| {
        denied
            .command(&["find", &left_out])
            .expect(3, &["unknown:", why]);
    };
    is_unknown("may never have had the row");
    scene.drop_slot();
    is_unknown("walpost recover");
}

#[test]
fn a_search_that_does_not_end_calls_no_event_published() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    // An open transaction keeps a reader from the topic's end, as the size of a large topic does.
    let mut settings = ClientConfig::new();
    settings
        .set("bootstrap.servers", &scene.brokers)
        .set("transactional.id", &scene.tag);
    let producer: FutureProducer = settings.create().expect("a producer");
    let limit = Duration::from_secs(60);
    producer.init_transactions(limit).expect("transactions");
    producer.begin_transaction().expect("a transaction");
    block_on(send(&producer, &scene.topic("order"), "1", "a", "{}"));
    let hidden = scene.insert("a", 1).remove(0);
    publish(&scene, &walpost);
    walpost
        .command(&["find", &hidden, "--timeout", "4s"])
        .expect(3, &["unknown:", "not searched to its end"]);
    producer.abort_transaction(limit).expect("an abort");
}

#[test]
fn a_table_without_times_is_searched_and_consumers_are_asked() {
    let scene = Scene::new();
    scene.create_topic("order", 2, &[]);
    let (name, topic) = (&scene.tag, scene.topic("order"));
    let consumer = format!(
        "[[consumer]]\nname = '{name}'\ntopic = '{topic}'\nfrom = 'earliest'\nevent_id = 'id'\nfunction = 'public.on_event'\n"
    );
    let mut walpost = scene.walpost();
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.other'\ntopic = '{topic}'\n\
         [[outbox]]\ntable = 'public.outbox'\npreset = 'debezium'\ntopic = '{topic}'\n{consumer}"
    ));
    walpost.init();
    let id = uuid();
    scene.sql.run(&format!(
        "INSERT INTO public.outbox (id, aggregatetype, aggregateid, type, payload) VALUES ({}, 'order', 'a', 'T', '{{}}');
         CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE plpgsql AS 'BEGIN END'",
        quote(Some(&id))
    ));
    publish(&scene, &walpost);
    assert_at_its_record(&scene, &walpost, &id, &id);
    let audit = walpost
        .command(&["audit", "--json", "--values"])
        .expect(0, &[])
        .json();
    assert_eq!(
        fields(&audit["outboxes"][1], &["rows", "found", "order"]),
        json!([1, 1, "unknown"])
    );

    walpost.outbox(consumer);
    let states = || {
        let answer = find(&walpost, &id, 0);
        json!([
            answer["state"],
            answer["consumers"][0]["consumer"],
            answer["consumers"][0]["state"]
        ])
    };
    assert_eq!(states(), json!(["published", name, "unknown_consumer"]));
    let unknown = "this database does not know the consumer";
    walpost.command(&["find", &id]).expect(0, &[unknown]);
    let mut run = walpost.spawn(&["consume"]);
    until("the event is applied", 60, || {
        run.assert_alive();
        (scene.sql.number("SELECT count(*) FROM walpost.inbox") == 1).then_some(())
    });
    assert_eq!(states(), json!(["published", name, "applied"]));
    drop(run);
    scene
        .sql
        .run("DELETE FROM walpost.inbox; UPDATE walpost.consumer_position SET next_offset = 0");
    assert_eq!(states(), json!(["published", name, "waiting"]));
}

#[test]
fn an_event_of_another_shard_is_followed_in_its_own_slot() {
    let scene = Scene::new();
    if scene.sql.number("SHOW server_version_num") < 150_000 {
        return;
    }
    scene.create_topic("order", 1, &[]);
    let [first, second] = ["1/2", "2/2"].map(|shard| {
        let mut walpost = scene.walpost();
        walpost.set("postgres.shard", shard).init();
        walpost
    });
    let id = scene.insert("a", 1).remove(0);
    let answers = [&first, &second].map(|walpost| find(walpost, &id, 0));
    assert!(
        answers.iter().all(|answer| answer["state"] == "waiting"),
        "{answers:?}"
    );
    let command = answers[0]["command"].as_str().expect("a command");
    assert!(command.matches(" --shard ").count() == 1, "{command}");
    let without_file = |answer: &Value| {
        Some(
            answer["command"]
                .as_str()?
                .split(" --config")
                .next()?
                .to_owned(),
        )
    };
    assert_eq!(without_file(&answers[0]), without_file(&answers[1]));
    let is_other = |answer: &&Value| answer["notes"].to_string().contains("belongs to shard");
    assert_eq!(answers.iter().filter(is_other).count(), 1, "{answers:?}");
    let pending = [&first, &second].map(|walpost| {
        let audit = walpost.command(&["audit", "--json"]).expect(0, &[]).json();
        audit["outboxes"][0]["pending"].as_u64().expect("a count")
    });
    assert_eq!(pending[0] + pending[1], 1);
    for (command, code) in [("audit", 4), ("check", 3)] {
        scene
            .walpost()
            .command(&[command])
            .expect(code, &["shards 1/2, 2/2", "set `postgres.shard`"]);
    }
}

#[test]
fn an_id_of_two_events_is_neither_called_published_nor_resent() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.sql.run(
        "DO $$ BEGIN EXECUTE (SELECT string_agg(format('ALTER TABLE public.outbox DROP CONSTRAINT %I', conname), ';')
         FROM pg_constraint WHERE conrelid = 'public.outbox'::regclass AND contype IN ('p', 'u')); END $$",
    );
    let id = scene.insert("a", 1).remove(0);
    scene.insert_row(&[("event_id", &format!("'{id}'")), ("aggregate_id", "'b'")]);
    publish(&scene, &walpost);
    let answer = walpost.command(&["find", &id, "--json"]).json();
    assert_eq!(answer["state"], "unknown", "{answer}");
    let resent = walpost.command(&["dead-letters", "resend", "--event-id", &id]);
    resent.expect(1, &["several events"]);
}

#[test]
fn a_locked_table_is_named_and_hides_no_row_of_another() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    let mut walpost = scene.walpost();
    walpost.tables(&["public.invoices", "public.outbox"]).init();
    let id = scene.insert_row(&[]);
    publish(&scene, &walpost);
    let migration = Sql::new(scene.server.superuser(&scene.tag));
    migration.run("BEGIN; LOCK public.invoices");

    let answer = find(&walpost, &id, 0);
    assert_eq!(
        fields(&answer, &["state", "outbox"]),
        json!(["published", "public.outbox"])
    );
    let notes = answer["notes"].to_string();
    assert!(notes.contains("table public.invoices"), "{notes}");
}
