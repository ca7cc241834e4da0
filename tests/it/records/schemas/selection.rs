//! Which version, message and reference of the registry an event gets.

use serde_json::{Value, json};

use super::{REPLAY_PENDING, Shop, avro, encoded, wait_letters};
use crate::harness::until;

fn record(name: &str, field: &str, kind: Value) -> Value {
    json!({"type": "record", "name": name, "fields": [{"name": field, "type": kind}]})
}

#[test]
fn two_versions_are_published_with_the_setting_that_the_dead_letter_names() {
    let mut shop = Shop::new();
    let old = shop.register("order", avro(&["a", "b"]));
    let mut encrypted = avro(&["a", "b"]);
    encrypted["ruleSet"] = json!({"domainRules": [{"name": "hide", "type": "ENCRYPT"}]});
    shop.register("order", encrypted);
    let new = shop.register("order", avro(&["a"]));
    let mut run = shop.scene.started(&shop.walpost);
    shop.insert("k", r#"{"a": 1, "b": 1}"#, &[]);
    wait_letters(&shop.scene, &["k pending 0 schema_mismatch"]);
    let text = "SELECT error_text FROM walpost.dead_letter";
    let text = shop.scene.sql.value(text).unwrap();
    assert!(
        text.contains("subject_version = \"newest-fitting\""),
        "{text}"
    );
    run.stop(0);

    shop.walpost.set("outbox.subject_version", "newest-fitting");
    shop.insert("k", r#"{"a": 2, "b": 2}"#, &[]);
    shop.insert("k", r#"{"a": 3}"#, &[]);
    let _run = shop.scene.started(&shop.walpost);
    shop.scene.sql.run(REPLAY_PENDING);
    let expected = [
        encoded(old, &[1, 1]),
        encoded(old, &[2, 2]),
        encoded(new, &[3]),
    ];
    assert_eq!(shop.values("order", 3), expected);
}

#[test]
fn check_names_rules_doubtful_times_and_events_that_would_be_others() {
    let mut shop = Shop::new();
    let check = |shop: &Shop, code, words: &[&str]| {
        shop.walpost.command(&["check"]).expect(code, words);
    };
    let millis = json!({"type": "long", "logicalType": "timestamp-millis"});
    let visit = record("Visit", "at", millis);
    let rules = json!({
        "domainRules": [{"name": "positive", "type": "CEL"}, {"name": "off", "type": "ENCRYPT", "disabled": true}],
        "encodingRules": [{"name": "hide", "type": "ENCRYPT_PAYLOAD"}],
    });
    shop.register(
        "order",
        json!({"schema": visit.to_string(), "ruleSet": rules}),
    );
    shop.insert("k", r#"{"at": 1769860800}"#, &[("event_type", "'Left'")]);
    check(&shop, 3, &["its rule hide encrypts events"]);
    shop.walpost.set("outbox.encryption_rules", "ignore");
    check(
        &shop,
        0,
        &[
            "does not apply: positive, hide",
            "field at of Visit seems to hold seconds",
        ],
    );

    // Version 1 has no record for the event's type, so it does not count.
    let union = json!([visit, record("Left", "by", json!("string"))]);
    shop.register("order", json!({"schema": union.to_string()}));
    shop.walpost.set("outbox.subject_version", "newest-fitting");
    check(&shop, 0, &["version 2 of subject", "fits no other version"]);

    let proto = "syntax = \"proto3\"; package shop; message Came { int64 at = 1; } message Left { int64 at = 1; }";
    for subject in ["shop.Left", "all"] {
        let schema = json!({"schemaType": "PROTOBUF", "schema": proto});
        shop.registry.register(subject, schema);
    }
    let sent = |shop: &Shop| {
        let previewed = shop.walpost.command(&["preview", "--from-table"]);
        let line = previewed.expect(0, &[]).json();
        line["encoded"]["value"]["base64"].as_str().unwrap()[..10].to_owned()
    };
    shop.walpost
        .set("outbox.format", "protobuf")
        .set("outbox.subject", "shop.{event_type}");
    // The id, then one index, which is 1.
    assert_eq!(sent(&shop), "AAAAAAMCAg");
    shop.walpost.set("outbox.subject", "all");
    check(&shop, 0, &["is sent as the first message, shop.Came"]);
    shop.walpost.set("outbox.protobuf_message", "{event_type}");
    assert_eq!(sent(&shop), "AAAAAAQCAg");
}

#[test]
fn ids_and_references_belong_to_a_context_and_outlive_their_versions() {
    let mut shop = Shop::new();
    let (name, topic) = (&shop.scene.tag, shop.scene.topic("order"));
    shop.registry.register("part", avro(&["b", "a"]));
    shop.registry.register(":.team:part", avro(&["a", "b"]));
    let paid = json!({
        "schema": record("shop.Paid", "part", json!("Order")).to_string(),
        "references": [{"name": "Order", "subject": "part", "version": 1}],
    });
    let id = shop
        .registry
        .register(&format!(":.team:{topic}-value"), paid);
    shop.walpost.set("outbox.subject", ":.team:{topic}-value");
    shop.insert("k", r#"{"part": {"a": 1, "b": 2}}"#, &[]);
    let previewed = shop.walpost.command(&["preview", "--from-table"]);
    let line = previewed.expect(0, &[]).json();
    assert_eq!(line["value"], r#"{"part":{"a":1,"b":2}}"#);
    let replayed = shop.walpost.command(&["replay", "--from-seq", "1"]);
    replayed.expect(0, &[]);
    assert_eq!(shop.values("order", 1), [encoded(id, &[1, 2])]);

    shop.registry.delete(":.team:part");
    let role = shop.scene.server.publisher_name();
    shop.scene.sql.run(&format!(
        "SET ROLE {role}; CREATE TABLE public.effect (event text);
         CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql
           AS $$ INSERT INTO public.effect VALUES (concat_ws(' ', (e).type, (e).payload)) $$; RESET ROLE"
    ));
    shop.walpost.outbox(format!(
        "[[consumer]]\nname = \"{name}\"\ntopics = [\"{topic}\"]\nfrom = \"earliest\"\nfunction = \"public.on_event\"\n\
         event_type = \"walpost_message\"\n"
    ));
    let _run = shop.walpost.spawn(&["consume"]);
    let effect = until("the event is applied", 60, || {
        shop.scene.sql.column("SELECT event FROM effect").pop()
    });
    assert_eq!(effect, r#"shop.Paid {"part": {"a": 1, "b": 2}}"#);
}
