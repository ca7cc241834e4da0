//! `walpost audit --consumer`: no event is called applied or missing without a proof.

use std::{fs, time::Duration};

use futures_util::future::join_all;
use rdkafka::{
    ClientConfig,
    producer::{FutureProducer, Producer as _},
};
use serde_json::{Map, Value, json};

use super::{FUNCTION, Shop, http::Receiver, rewind::rewind, send};
use crate::harness::{block_on, pass, until};

const UUID: &str = "9dd4e461-268c-8034-f5c8-564e155c67a6";

#[track_caller]
pub fn audit(shop: &Shop, flags: &str, code: i32) -> Value {
    let command = ["audit", "--consumer", &shop.scene.tag, "--json"];
    let arguments = Vec::from_iter(command.into_iter().chain(flags.split_whitespace()));
    shop.walpost.command(&arguments).expect(code, &[]).json()
}

/// Returns the counts of the events that are not 0.
pub fn counts(report: &Value) -> Value {
    let names = [
        "applied",
        "skipped",
        "pending",
        "with_letter",
        "undecided",
        "missing",
    ];
    let counts = names.map(|name| (name.to_owned(), report[name].clone()));
    let sum: u64 = counts.iter().filter_map(|(_, count)| count.as_u64()).sum();
    assert_eq!(report["events"], sum, "{report}");
    Map::from_iter(counts.into_iter().filter(|(_, count)| *count != 0)).into()
}

/// Runs the consumer until its positions have passed so many offsets.
#[track_caller]
pub fn consume_until(shop: &Shop, offsets: i64) {
    let mut run = shop.consume();
    until(format_args!("{offsets} offsets are passed"), 60, || {
        let text =
            "SELECT coalesce(sum(next_offset), 0) FROM walpost.consumer_position WHERE token <> 0";
        (shop.scene.sql.number(text) == offsets).then_some(())
    });
    run.stop(0);
}

#[test]
fn each_event_is_counted_once_by_its_effect_on_every_version() {
    let mut shop = Shop::new(1);
    let (sql, name) = (&shop.scene.sql, &shop.scene.tag);
    let command = ["audit", "--consumer", name];
    shop.walpost
        .command(&command)
        .expect(1, &["has no position of consumer"]);
    shop.walpost
        .command(&["audit"])
        .expect(2, &["audit --consumer"]);
    let fails = r#"{"fails": "P0001"}"#;
    for (id, key, payload) in [
        ("1", "a", "{}"),
        ("1", "a", "{}"),
        (UUID, "a", "{}"),
        ("failed", "b", fails),
        ("held", "b", "{}"),
        ("ignored", "c", fails),
        // A reused id gets a dead letter if its key differs. The consumer drops the other two.
        ("1", "d", "{}"),
        ("1", "a", r#"{"other": 1}"#),
        (UUID, "e", "{}"),
    ] {
        shop.send(id, key, payload);
        // Two records with one id and one time cannot be told apart.
        pass(2);
    }
    shop.send_raw(b"f", &[]);
    for scope in ["order", "payment"] {
        shop.send_raw(b"g", &[("event_id", "7"), ("aggregate_type", scope)]);
    }
    consume_until(&shop, 12);
    sql.run("SELECT walpost.consumer_ignore(id, 'x') FROM walpost.consumer_dead_letter WHERE event_id = 'ignored'");
    // A dead letter is also found under the id that an operator has given it.
    sql.run("UPDATE walpost.consumer_dead_letter SET event_id = 'given' WHERE event_id = '0/9'");
    shop.send("late", "a", "{}");
    let report = audit(&shop, "", 0);
    let expected = json!({"applied": 4, "pending": 1, "with_letter": 5, "undecided": 2});
    assert_eq!(
        (counts(&report), &report["records"]),
        (expected, &json!(13))
    );
    assert_eq!(report["undecided_examples"][0]["offset"], 7, "{report}");

    sql.run(&format!(
        "DELETE FROM walpost.inbox WHERE event_id IN ('7@@payment', '{UUID}')"
    ));
    let missing = ["3 missing", "event 7, key \"g\"", "partition 0, offset 11"];
    shop.walpost.command(&command).expect(3, &missing);
    // An event that comes again will be applied.
    shop.send(UUID, "a", "{}");
    let expected =
        json!({"applied": 2, "pending": 2, "with_letter": 5, "undecided": 1, "missing": 2});
    assert_eq!(counts(&audit(&shop, "", 3)), expected);
    assert_eq!(counts(&audit(&shop, "--to 1h", 0)), json!({}));

    // The clean-up has removed entries.
    sql.run("UPDATE walpost.consumer_position SET forgotten = now()");
    let expected = json!({"applied": 2, "pending": 1, "with_letter": 5, "undecided": 4});
    assert_eq!(counts(&audit(&shop, "", 0)), expected);
    // An ignored dead letter outlasts `keep_resolved`, so old entries still prove their effects.
    shop.walpost.set("dead_letters.keep_resolved", "1s");
    shop.scene
        .sql
        .run("UPDATE walpost.inbox SET processed_at = processed_at - interval '1 minute'");
    assert_eq!(counts(&audit(&shop, "", 0)), expected);
}

#[test]
fn passes_and_several_topics_change_no_count_and_aborted_records_are_no_events() {
    let (_receiver, url) = Receiver::start();
    let mut shop = Shop::new(2);
    let [order, refund] = ["order", "refund"].map(|kind| shop.scene.topic(kind));
    shop.scene.create_topic("refund", 1, &[]);
    shop.configure(&format!(
        "handler = 'http'\nurl = '{url}'\ntopic_pattern = '{refund}'"
    ));
    let mut settings = ClientConfig::new();
    settings
        .set("bootstrap.servers", &shop.scene.brokers)
        .set("transactional.id", &shop.scene.tag);
    let producer: FutureProducer = settings.create().expect("a producer");
    let limit = Duration::from_secs(60);
    producer.init_transactions(limit).expect("transactions");
    producer.begin_transaction().expect("a transaction");
    block_on(send(&producer, &refund, "aborted", "a", "{}"));
    producer.abort_transaction(limit).expect("an abort");
    block_on(send(&shop.producer, &refund, "1", "a", "{}"));
    let ids = Vec::from_iter((0..150).map(|number| (number % 100).to_string()));
    block_on(join_all(
        ids.iter()
            .map(|id| send(&shop.producer, &order, id, id, "{}")),
    ));
    consume_until(&shop, 153);
    assert_eq!(counts(&audit(&shop, "", 0)), json!({"applied": 101}));

    let name = &shop.scene.tag;
    shop.scene.sql.run(&format!(
        "DELETE FROM walpost.inbox WHERE consumer = '{name}' AND event_id LIKE '1%'"
    ));
    let file = shop.walpost.folder.join("missing");
    let report = audit(&shop, &format!("--memory 4KiB --out {}", file.display()), 3);
    assert_eq!(counts(&report), json!({"applied": 90, "missing": 11}));
    assert!(
        report["passes"].as_u64() > Some(1) && report["records"] == 151,
        "{report}"
    );
    assert_eq!(
        fs::read_to_string(file).expect("a file").lines().count(),
        11
    );
    let one_topic = ["audit", "--consumer", &format!("{name}:{refund}")];
    shop.walpost.command(&one_topic).expect(0, &["1 applied"]);
}

#[test]
fn records_before_the_start_or_in_a_new_topic_are_not_missing() {
    let shop = Shop::from(1, "latest", FUNCTION);
    let sql = &shop.scene.sql;
    shop.send("older", "a", "{}");
    consume_until(&shop, 1);
    for id in ["1", "2", "3"] {
        shop.send(id, "a", "{}");
    }
    consume_until(&shop, 4);
    assert_eq!(
        counts(&audit(&shop, "", 0)),
        json!({"applied": 3, "undecided": 1})
    );
    sql.run("DELETE FROM walpost.inbox WHERE event_id IN ('1', '3')");
    assert_eq!(
        counts(&audit(&shop, "", 3)),
        json!({"applied": 1, "undecided": 1, "missing": 2})
    );
    // An earlier release has not recorded the start.
    sql.run("UPDATE walpost.consumer_position SET first_offset = NULL");
    assert_eq!(
        counts(&audit(&shop, "", 3)),
        json!({"applied": 1, "undecided": 2, "missing": 1})
    );

    // A rewind repairs that, and can go back before the start.
    sql.run("UPDATE walpost.consumer_position SET first_offset = 1; TRUNCATE effect");
    rewind(&shop, "earliest", &["--yes"]).expect(0, &[]);
    assert_eq!(counts(&audit(&shop, "", 0)), json!({"pending": 4}));
    consume_until(&shop, 4);
    assert_eq!(counts(&audit(&shop, "", 0)), json!({"applied": 4}));

    shop.recreate_topic();
    shop.send("4", "a", "{}");
    let report = audit(&shop, "", 4);
    assert_eq!(counts(&report), json!({"undecided": 1}));
    let mut run = shop.walpost.spawn(&["consume", "--accept-gap"]);
    shop.wait_effects(&["older", "1", "2", "3", "4"]);
    assert_eq!(counts(&audit(&shop, "", 0)), json!({"applied": 1}));
    run.stop(0);
}

#[test]
fn events_that_were_applied_under_another_id_are_not_missing() {
    let mut shop = Shop::new(1);
    shop.send_raw(b"a", &[("event_id", "1"), ("id", UUID)]);
    consume_until(&shop, 1);
    shop.configure(&format!("{FUNCTION}\nevent_id = 'id'"));
    assert_eq!(counts(&audit(&shop, "", 0)), json!({"undecided": 1}));
}
