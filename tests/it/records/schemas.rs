//! Payloads that are encoded with a registry's schemas, or checked against files.

mod commands;
mod selection;

use std::fs;

use serde_json::{Value, json};

use crate::harness::{
    Scene, Walpost,
    proxy::{Proxy, Side},
    registry::Registry,
    sql::quote,
    until,
};

/// An Avro record whose fields are longs.
fn avro(fields: &[&str]) -> Value {
    let field = |name: &&str| json!({"name": name, "type": "long"});
    let fields: Vec<_> = fields.iter().map(field).collect();
    json!({"schema": json!({"type": "record", "name": "Order", "fields": fields}).to_string()})
}

/// A record of [`avro`] with these small numbers.
fn encoded(id: u8, numbers: &[u8]) -> Option<Vec<u8>> {
    let body = numbers.iter().map(|number| 2 * number);
    Some([0, 0, 0, 0, id].into_iter().chain(body).collect())
}

struct Shop {
    scene: Scene,
    walpost: Walpost,
    registry: Registry,
}

impl Shop {
    fn new() -> Shop {
        Shop::with(Registry::start())
    }

    fn with(registry: Registry) -> Shop {
        let scene = Scene::new();
        let mut walpost = scene.ready(1);
        walpost
            .set("registry.url", registry.url.as_str())
            .set("registry.refresh", "1h")
            .set("outbox.format", "avro");
        Shop {
            scene,
            walpost,
            registry,
        }
    }

    fn register(&self, kind: &str, schema: Value) -> u8 {
        let subject = format!("{}-value", self.scene.topic(kind));
        self.registry.register(&subject, schema)
    }

    fn insert(&self, key: &str, payload: &str, more: &[(&str, &str)]) {
        insert(&self.scene, key, payload, more);
    }

    fn values(&self, kind: &str, count: usize) -> Vec<Option<Vec<u8>>> {
        let records = self.scene.kafka.wait(&self.scene.topic(kind), count, 30);
        records.into_iter().map(|record| record.value).collect()
    }

    fn wait_status(&self, pointer: &str, words: &str) {
        until(format!("{pointer} says {words}"), 30, || {
            let status: Value = serde_json::from_str(&self.walpost.get("/api/status")?.1).ok()?;
            status
                .pointer(pointer)?
                .as_str()?
                .contains(words)
                .then_some(())
        });
    }
}

fn insert(scene: &Scene, key: &str, payload: &str, more: &[(&str, &str)]) {
    let (key, payload) = (quote(Some(key)), quote(Some(payload)));
    scene.insert_row(&[&[("aggregate_id", &*key), ("payload", &*payload)], more].concat());
}

/// Waits until the dead letters are these, each as key, status, attempts and code.
#[track_caller]
fn wait_letters(scene: &Scene, expected: &[&str]) {
    let query = "SELECT concat_ws(' ', convert_from(key, 'UTF8'), status, attempts, error_code) FROM walpost.dead_letter ORDER BY id";
    let mut last = Vec::new();
    until(format!("the dead letters are {expected:?}"), 30, || {
        let found = scene.sql.column(query);
        if found != last {
            eprintln!("dead letters: {found:?}");
        }
        last = found;
        (last == expected).then_some(())
    });
}

const REPLAY_PENDING: &str =
    "SELECT walpost.replay(id) FROM walpost.dead_letter WHERE status = 'pending'";

#[test]
fn a_new_version_is_used_at_once_and_a_misfit_is_replayed_in_order() {
    let mut shop = Shop::new();
    shop.walpost
        .set("outbox.key_format", "avro")
        .set("outbox.key_subject", "shop/key");
    let key = shop
        .registry
        .register("shop/key", json!({"schema": "\"string\""}));
    let first = shop.register("order", avro(&["a"]));
    let _run = shop.scene.started(&shop.walpost);
    shop.insert("k", r#"{"a": 1}"#, &[]);
    shop.scene.insert_row(&[("payload", "NULL")]);
    assert_eq!(shop.values("order", 2), [encoded(first, &[1]), None]);
    for record in shop.scene.records() {
        assert_eq!(record.key.unwrap(), [0, 0, 0, 0, key, 2, b'k']);
    }

    let second = shop.register("order", avro(&["a", "b"]));
    shop.insert("k", r#"{"a": 2, "b": 3}"#, &[]);
    assert_eq!(shop.values("order", 3)[2], encoded(second, &[2, 3]));

    shop.insert("k", r#"{"a": 4, "b": 4, "c": 4}"#, &[]);
    shop.insert("k", r#"{"a": 5, "b": 5}"#, &[]);
    shop.insert("other", r#"{"a": 6, "b": 6}"#, &[]);
    wait_letters(&shop.scene, &["k pending 0 schema_mismatch", "k held 0"]);
    let text = "SELECT error_text FROM walpost.dead_letter WHERE status = 'pending'";
    let text = shop.scene.sql.value(text).unwrap();
    assert!(
        text.contains("version 2 of subject") && text.contains("$.c"),
        "{text}"
    );

    let mut third: Value =
        serde_json::from_str(avro(&["a", "b", "c"])["schema"].as_str().unwrap()).unwrap();
    third["fields"][2]["default"] = 0.into();
    let third = shop.register("order", json!({"schema": third.to_string()}));
    shop.scene.sql.run(REPLAY_PENDING);
    let expected = [
        encoded(second, &[6, 6]),
        encoded(third, &[4, 4, 4]),
        encoded(third, &[5, 5, 0]),
    ];
    assert_eq!(shop.values("order", 6)[3..], expected);
}

#[test]
fn held_events_are_released_without_a_statement_for_each() {
    const HELD: usize = 2_000;
    let mut shop = Shop::new();
    shop.register("order", avro(&["a"]));
    shop.insert("k", "{}", &[]);
    let scene = &shop.scene;
    scene.sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', 'k', 'T', jsonb_build_object('a', n) FROM generate_series(1, {HELD}) n"
    ));
    let proxy = Proxy::new(scene.server.socket_address());
    let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
    shop.walpost.set("postgres.url", url);
    let _run = scene.started(&shop.walpost);
    scene.wait_confirmed(60);
    // The proxy records statements only while it has a trap.
    proxy.trap("no such statement", Side::Before);
    scene
        .sql
        .run("SELECT walpost.ignore(min(id), 'test') FROM walpost.dead_letter");
    assert_eq!(shop.values("order", HELD).len(), HELD);
    let statements = proxy.statements().len();
    assert!((1..HELD / 2).contains(&statements), "{statements}");
}

#[test]
fn a_registry_that_is_down_holds_up_only_the_topic_that_needs_it() {
    let mut shop = Shop::new();
    shop.scene.create_topic("invoice", 1, &[]);
    shop.walpost
        .set("delivery.setup_retry_for", "1ms")
        .set("http.not_ready_after", "2s");
    let order = shop.register("order", avro(&["a"]));
    let invoice = shop.register("invoice", avro(&["a"]));
    let mut run = shop.scene.started(&shop.walpost);
    shop.insert("k", r#"{"a": 1}"#, &[]);
    shop.values("order", 1);

    shop.registry.set_down(true);
    let of_invoice = [("aggregate_type", "'invoice'")];
    shop.insert("k", r#"{"a": 2}"#, &of_invoice);
    shop.insert("k", r#"{"a": 3}"#, &of_invoice);
    shop.insert("k", r#"{"a": 4}"#, &[]);
    assert_eq!(shop.values("order", 2)[1], encoded(order, &[4]));
    shop.wait_status("/waiting_topics/0/reason", "correct `registry.url`");
    shop.wait_status("/schema_errors/0", "cannot read registry");
    assert_eq!(shop.walpost.metric("walpost_schema_errors", ""), Some(1.0));
    run.wait_says(".invoice: cannot read registry", 30);
    shop.registry.set_down(false);
    let expected = [encoded(invoice, &[2]), encoded(invoice, &[3])];
    assert_eq!(shop.values("invoice", 2), expected);
    wait_letters(&shop.scene, &[]);
    shop.walpost.wait_ready();
    run.stop(0);
}

#[test]
fn a_version_that_stays_missing_blocks_only_its_keys_and_spends_no_attempt() {
    let mut shop = Shop::new();
    shop.walpost
        .set("outbox.subject_version", "{schema_version}")
        .set("delivery.setup_retry_for", "200ms");
    let first = shop.register("order", avro(&["a"]));
    shop.insert("k", r#"{"b": 1}"#, &[("schema_version", "2")]);
    shop.insert("k", r#"{"a": 2}"#, &[]);
    shop.insert("other", r#"{"a": 3}"#, &[]);
    let _run = shop.scene.started(&shop.walpost);
    assert_eq!(shop.values("order", 1), [encoded(first, &[3])]);
    let letters = ["k pending 0 schema_missing", "k held 0"];
    wait_letters(&shop.scene, &letters);
    shop.scene.sql.run(REPLAY_PENDING);
    wait_letters(&shop.scene, &letters);

    let second = shop.register("order", avro(&["b"]));
    shop.scene.sql.run(REPLAY_PENDING);
    let expected = [encoded(second, &[1]), encoded(first, &[2])];
    assert_eq!(shop.values("order", 3)[1..], expected);
}

#[test]
fn check_fetches_the_schemas_of_many_topics_side_by_side() {
    let shop = Shop::new();
    let kinds = (0..16).map(|number| format!("kind{number}"));
    shop.scene.create_topics(kinds.clone());
    for kind in kinds {
        shop.register(&kind, avro(&["a"]));
        let kind = quote(Some(&kind));
        shop.insert("k", r#"{"a": 1}"#, &[("aggregate_type", &kind)]);
    }
    shop.registry.delay(100);
    let before = shop.registry.turns();
    let checked = shop.walpost.command(&["check", "--all"]);
    checked.expect(0, &["kind0-value", "kind15-value"]);
    // The rows ask for each subject, and so do the topics.
    let turns = shop.registry.turns() - before;
    assert!(turns < 16, "{turns}");
}

#[test]
fn a_folder_has_a_file_for_each_type_and_version() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    let folder = walpost.folder.join("contracts");
    fs::create_dir(&folder).unwrap();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).unwrap();
    write(
        "T.v1.json",
        "\u{feff}{\"properties\": {\"a\": {\"$ref\": \"number.json\"}}}\r\n",
    );
    write("number.json", r#"{"type": "integer"}"#);
    write("../outside.v1.json", "{}");
    walpost.set("outbox.schemas", "contracts");
    insert(&scene, "good", r#"{"a": 1}"#, &[]);
    insert(&scene, "bad", r#"{"a": "x"}"#, &[]);
    insert(&scene, "path", "{}", &[("event_type", "'../outside'")]);
    insert(&scene, "new", "{}", &[("schema_version", "2")]);
    let checked = walpost.command(&["check", "--all"]);
    checked.expect(
        3,
        &[
            "all 2 schemas are usable",
            "T.v1.json: $.a",
            "add this file",
        ],
    );

    let _run = scene.started(&walpost);
    let letters = [
        "bad pending 0 schema_mismatch",
        "path pending 0 schema_file_missing",
        "new pending 0 schema_file_missing",
    ];
    wait_letters(&scene, &letters);
    write("T.v2.json", "{}");
    scene.sql.run(REPLAY_PENDING);
    let values = scene
        .wait_records(2)
        .into_iter()
        .map(|it| it.value.unwrap());
    assert_eq!(values.collect::<Vec<_>>(), [&br#"{"a": 1}"#[..], b"{}"]);
}

#[test]
fn an_outage_that_fills_the_memory_makes_dead_letters_that_are_due_when_it_ends() {
    let mut shop = Shop::new();
    shop.walpost
        .set("delivery.in_flight_rows", 2)
        .set("delivery.setup_retry_for", "1ms");
    let id = shop.register("order", avro(&["a"]));
    shop.registry.set_down(true);
    // A giant value that no record needs is taken out of its row by a mapper without schemas.
    shop.scene
        .sql
        .run("ALTER TABLE outbox ADD COLUMN note text");
    shop.insert("k", r#"{"a": 1}"#, &[("note", "repeat('x', 2000000)")]);
    shop.insert("k", r#"{"a": 2}"#, &[]);
    shop.insert("k", r#"{"a": 3}"#, &[]);
    let _run = shop.scene.started(&shop.walpost);
    shop.scene.wait_confirmed(30);
    let stored = "SELECT count(*) FROM walpost.dead_letter WHERE attempts = 0";
    assert_eq!(shop.scene.sql.number(stored), 3);

    shop.registry.set_down(false);
    let late = "SELECT count(*) FROM walpost.dead_letter WHERE next_retry_at > now() + interval '1 minute'";
    until("the dead letters are due", 30, || {
        (shop.scene.sql.number(late) == 0).then_some(())
    });
    // Saves the rest of that minute.
    let _ = shop.scene.sql.try_rows(REPLAY_PENDING);
    assert_eq!(
        shop.values("order", 3),
        [1, 2, 3].map(|a| encoded(id, &[a]))
    );
}
