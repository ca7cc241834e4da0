//! The commands beside `run`, on tables and topics with schemas.

use std::fs;

use serde_json::json;

use super::{Shop, avro, encoded};
use crate::{
    consume::{producer, send},
    harness::{Walpost, block_on, certificates::issue, registry::Registry, until},
};

#[test]
fn check_and_preview_log_in_and_follow_references() {
    let authority = issue("authority", None);
    let mut shop = Shop::with(Registry::with_tls(&issue("localhost", Some(&authority))));
    let proto = |text: &str| format!("syntax = \"proto3\"; {text}");
    let money = proto("message Money { int64 cents = 1; }");
    shop.registry
        .register("money", json!({"schemaType": "PROTOBUF", "schema": money}));
    shop.walpost.set("outbox.format", "protobuf");
    shop.insert("k", r#"{"total": {"cents": "x"}}"#, &[]);
    shop.insert("k", r#"{"total": {"cents": 7}}"#, &[]);
    let check = |shop: &Shop, code, words| shop.walpost.command(&["check"]).expect(code, &[words]);
    check(&shop, 3, "certificate verify failed");

    let folder = shop.walpost.folder.clone();
    fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    fs::write(folder.join("password"), "\u{feff}secret\r\n").unwrap();
    shop.registry.require("Basic bWU6c2VjcmV0");
    shop.walpost.set("registry.ca_file", "ca.pem");
    let previewed = shop.walpost.command(&["preview", "--from-table"]);
    previewed.expect(1, &["401", "correct the login"]);
    shop.walpost
        .set("registry.username", "me")
        .set("registry.password_file", "password");
    check(&shop, 3, "-value/versions'");
    shop.walpost.set("outbox.subject", "{topic}-{eventtype}");
    check(&shop, 3, "did you mean {event_type}?");
    shop.walpost.unset("outbox.subject");

    let order = json!({
        "schemaType": "PROTOBUF",
        "schema": proto("import \"money.proto\"; message Order { Money total = 1; }"),
        "references": [{"name": "money.proto", "subject": "money", "version": 1}],
    });
    let id = shop.register("order", order);
    shop.registry.require("Bearer 1234");
    shop.walpost
        .unset("registry.username")
        .unset("registry.password_file")
        .environment("WALPOST_REGISTRY__TOKEN", "1234");
    check(&shop, 0, "$.total.cents");
    let previewed = shop
        .walpost
        .command(&["preview", "--from-table", "--limit", "1"]);
    let line = previewed.expect(0, &[]).json();
    assert_eq!(line["value"], r#"{"total":{"cents":7}}"#);
    let bytes = json!({"value": {"schema_id": id, "base64": "AAAAAAIACgIIBw=="}});
    assert_eq!(line["encoded"], bytes);
    shop.walpost
        .command(&["shadow"])
        .expect(2, &["cannot compare"]);
}

#[test]
fn replay_encodes_and_a_consumer_decodes_once_the_registry_answers() {
    let mut shop = Shop::new();
    shop.walpost.set("outbox.key_format", "avro");
    let (name, topic) = (&shop.scene.tag, shop.scene.topic("order"));
    shop.registry
        .register(&format!("{topic}-key"), json!({"schema": "\"string\""}));
    let id = shop.register("order", avro(&["a"]));
    shop.insert("k", r#"{"a": 7}"#, &[]);
    let replayed = shop.walpost.command(&["replay", "--from-seq", "1"]);
    replayed.expect(0, &[]);
    assert_eq!(shop.values("order", 1), [encoded(id, &[7])]);

    let role = shop.scene.server.publisher_name();
    shop.scene.sql.run(&format!(
        "SET ROLE {role}; CREATE TABLE public.effect (event text);
         CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql
           AS $$ INSERT INTO public.effect VALUES (concat_ws(' ', (e).id, (e).key, (e).payload)) $$; RESET ROLE"
    ));
    shop.registry.set_down(true);
    shop.walpost.outbox(format!(
        "[[consumer]]\nname = \"{name}\"\ntopic = \"{topic}\"\nfrom = \"earliest\"\nfunction = \"public.on_event\"\n\
         event_id = \"payload->a\"\ndecode = \"key-and-value\"\n"
    ));
    let mut run = shop.walpost.spawn(&["consume"]);
    run.wait_says("cannot read registry", 60);
    shop.registry.set_down(false);
    let effect = until("the event is applied", 30, || {
        shop.scene
            .sql
            .column("SELECT event FROM public.effect")
            .pop()
    });
    assert_eq!(effect, r#"7 k {"a": 7}"#);
    let letters = "SELECT count(*) FROM walpost.consumer_dead_letter";
    assert_eq!(shop.scene.sql.number(letters), 0);

    let unknown = "\0\0\0\0\x03\x10";
    block_on(send(&producer(&shop.scene), &topic, "e", "other", unknown));
    let code = until("the record is a dead letter", 30, || {
        let code = "SELECT error_code FROM walpost.consumer_dead_letter";
        shop.scene.sql.column(code).pop()
    });
    assert_eq!(code, "schema_undecodable");
    assert_eq!(shop.register("order", avro(&["a"])), 3);
    run.stop(0);
    // A new process gives its dead letters the ids that their decoded values have.
    let _run = shop.walpost.spawn(&["consume"]);
    let replayed = shop
        .walpost
        .command(&["dead-letters", "replay", "1", "--consumer", name]);
    replayed.expect(0, &[]);
    until("the dead letter is applied", 30, || {
        let effects = shop.scene.sql.column("SELECT event FROM public.effect");
        effects
            .contains(&r#"8 other {"a": 8}"#.into())
            .then_some(())
    });
    let audit = ["audit", "--consumer", name];
    shop.walpost.command(&audit).expect(0, &["2 applied"]);
    shop.registry.set_down(true);
    shop.walpost.command(&audit).expect(1, &["registry"]);
}

#[test]
fn keys_that_cannot_work_are_refused_without_showing_a_secret() {
    const URL: &str = "[registry]\nurl = \"http://127.0.0.1:1\"\n";
    let mut walpost = Walpost::new();
    for (keys, words) in [
        ("format = \"avro\"".into(), "add `[registry]`"),
        ("subject = \"a\"".into(), "applies only to formats"),
        (
            format!("format = \"avro\"\nsubject_version = 0\n{URL}"),
            "a number from 1",
        ),
        (
            format!("format = \"avro\"\nschemas = \"a\"\n{URL}"),
            "without a registry",
        ),
        (
            format!("format = \"json-schema\"\nunknown_fields = \"ignore\"\n{URL}"),
            "additionalProperties",
        ),
        (format!("{URL}password = \"hunter2\""), "set both"),
        (format!("{URL}password = 1234"), "in quotes"),
        (format!("{URL}ca_file = \"ca.pem\""), "without https"),
        (URL.replace("//", "//me:hunter2@"), "cannot have a login"),
    ] {
        walpost.outbox(format!("[[outbox]]\ntable = \"outbox\"\n{keys}\n"));
        let output = walpost.command(&["check"]).expect(2, &[words]);
        assert!(!output.err.contains("hunter2"), "{}", output.err);
    }
}
