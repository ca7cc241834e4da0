//! `walpost rewind`: the events from a time on are applied once more, in order, and each once.

use jiff::Timestamp;
use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};

use super::{FUNCTION, Shop, gaps::HOLD, http::Receiver, send};
use crate::harness::{block_on, run::Output, until};

pub(super) fn rewind(shop: &Shop, to: &str, flags: &[&str]) -> Output {
    let line = ["rewind", "--consumer", &shop.scene.tag, "--to", to];
    shop.walpost.command(&[&line, flags].concat())
}

/// Runs the consumer until its positions have passed so many records.
#[track_caller]
pub(super) fn consume(shop: &Shop, records: i64) {
    let mut run = shop.consume();
    until(format_args!("{records} records are settled"), 60, || {
        let text = "SELECT coalesce(sum(next_offset), 0) FROM walpost.consumer_position";
        (shop.scene.sql.number(text) >= records).then_some(())
    });
    run.stop(0);
}

/// Returns the effects since the last call.
fn take_effects(shop: &Shop) -> Vec<String> {
    let effects = shop.effects();
    shop.scene.sql.run("TRUNCATE effect");
    effects
}

/// Sends an event of key `a` that occurred so many minutes ago.
fn send_aged(shop: &Shop, id: &str, minutes: i64, headers: &[(&str, &str)]) {
    let topic = shop.scene.topic("order");
    let add = |all: OwnedHeaders, &(key, value)| {
        all.insert(Header {
            key,
            value: Some(value),
        })
    };
    let headers = [("event_id", id)]
        .iter()
        .chain(headers)
        .fold(OwnedHeaders::new(), add);
    let record = FutureRecord::to(&topic)
        .key("a")
        .payload("{}")
        .headers(headers);
    let record = record.timestamp(Timestamp::now().as_millisecond() - minutes * 60_000);
    let sent = shop
        .producer
        .send(record, std::time::Duration::from_secs(60));
    block_on(sent).expect("an acknowledgement");
}

#[test]
fn duplicates_on_both_sides_of_the_range_are_skipped_on_every_version() {
    let shop = Shop::new(1);
    let [order, payment] = ["order", "payment"].map(|scope| [("aggregate_type", scope)]);
    for (id, minutes, scope) in [
        ("1", 9, order),
        ("2", 3, order),
        ("1", 9, order),
        ("1", 2, payment),
        ("2", 3, order),
        ("3", 1, order),
    ] {
        send_aged(&shop, id, minutes, &scope);
    }
    rewind(&shop, "5m", &["--yes"]).expect(2, &["has not read anything"]);
    let mut run = shop.consume();
    shop.wait_effects(&["1", "2", "1", "3"]);
    rewind(&shop, "5m", &["--yes"]).expect(1, &["is running"]);
    run.stop(0);
    take_effects(&shop);
    send_aged(&shop, "2", 3, &order);
    send_aged(&shop, "4", 0, &order);

    let sql = &shop.scene.sql;
    let token = || sql.number("SELECT token FROM walpost.consumer_position");
    let before = token();
    rewind(&shop, "5m", &["--dry-run"]).expect(
        0,
        &["apply 3 events", "skips 2 further records", "will repeat"],
    );
    rewind(&shop, "5m", &[]).expect(2, &["--yes"]);
    assert_eq!(token(), before);
    rewind(&shop, "5m", &["--yes"]).expect(0, &["is rewound"]);
    assert_ne!(token(), before);
    // The position does not move forward again.
    rewind(&shop, "90s", &["--yes"]).expect(0, &["nothing was changed"]);
    let checked = shop.walpost.command(&["check"]).expect(0, &[]);
    assert!(!checked.out.contains("has read further"), "{}", checked.out);
    consume(&shop, 8);
    assert_eq!(take_effects(&shop), ["2", "1", "3", "4"]);
    let logged = "SELECT verb || ' ' || (detail -> 'positions')::text FROM walpost.audit_log";
    assert_eq!(
        sql.column(logged),
        [r#"rewind {"0": {"to": 1, "from": 6}}"#]
    );
}

#[test]
fn a_duplicate_whose_original_is_gone_does_not_follow_newer_events() {
    let shop = Shop::new(1);
    for id in ["2", "1"] {
        shop.send(id, "a", "{}");
    }
    consume(&shop, 2);
    take_effects(&shop);
    // As after compaction, no record of the event is the one that the inbox names.
    let moved = r#"UPDATE walpost.inbox SET "offset" = 0 WHERE event_id = '1'"#;
    shop.scene.sql.run(moved);
    rewind(&shop, "earliest", &["--yes"]).expect(0, &["apply 1 event"]);
    consume(&shop, 2);
    assert_eq!(shop.effects(), ["2"]);
}

#[test]
fn an_open_dead_letter_refuses_an_ignored_one_stays_and_a_resolved_one_can_fail_again() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    shop.send("1", "a", r#"{"fails": "P0001"}"#);
    shop.send("2", "b", r#"{"fails": "P0001"}"#);
    shop.send("3", "b", "{}");
    consume(&shop, 3);
    rewind(&shop, "earliest", &["--yes"]).expect(1, &["3 open dead letters"]);
    sql.run("INSERT INTO mended VALUES ('1'), ('2'); SELECT walpost.consumer_replay(1), walpost.consumer_ignore(2, 'test')");
    let mut run = shop.consume();
    shop.wait_letters(&["1 resolved", "2 ignored", "3 resolved"]);
    run.stop(0);
    sql.run("TRUNCATE effect; DELETE FROM mended WHERE event = '1'");
    rewind(&shop, "earliest", &["--yes"]).expect(0, &["apply 2 events"]);
    consume(&shop, 3);
    assert_eq!(shop.effects(), ["3"]);
    assert_eq!(shop.letters(), ["2 ignored", "1 pending"]);
}

#[test]
fn an_ignored_event_stays_ignored_after_keep_resolved_on_every_version() {
    let mut shop = Shop::new(1);
    shop.send("1", "a", r#"{"fails": "P0001"}"#);
    shop.send("2", "b", "{}");
    consume(&shop, 2);
    let ignore = "SELECT walpost.consumer_ignore(1, 'test'); INSERT INTO mended VALUES ('1')";
    shop.scene.sql.run(ignore);
    // A short `keep` makes the maintenance frequent.
    shop.configure(&format!("{FUNCTION}\nkeep = '1s'"));
    shop.walpost.set("dead_letters.keep_resolved", "1s");
    let mut run = shop.consume();
    until("only the emptied dead letter is left", 60, || {
        shop.scene.sql.value(
            "SELECT 1 FROM walpost.consumer_dead_letter
            WHERE num_nonnulls(key, value, error_text) = 0 AND headers = '[]' AND NOT EXISTS (SELECT FROM walpost.inbox)",
        )
    });
    run.stop(0);
    shop.configure(FUNCTION);
    take_effects(&shop);

    let letters = ["dead-letters", "--consumer", &shop.scene.tag];
    let act = |verb| shop.walpost.command(&[&letters[..], &[verb, "1"]].concat());
    let shown = act("show").expect(0, &["ignored", "its content was removed"]);
    assert!(!shown.out.contains("replay"), "{}", shown.out);
    act("replay").expect(1, &["its content was removed"]);
    rewind(&shop, "earliest", &["--yes"]).expect(0, &["apply 1 event"]);
    // Another key's event with that id is not the ignored one.
    shop.send("1", "c", "{}");
    consume(&shop, 3);
    assert_eq!(shop.effects(), ["2"]);
    let letters = shop.letters();
    assert_eq!((letters.len(), &*letters[0]), (2, "1 ignored"));
}

#[test]
fn a_search_by_time_finds_the_records_behind_deleted_ones() {
    // Kafka searches only the first segment that has had such a record, and its other records are older.
    let shop = Shop::new(1);
    let topic = shop.scene.topic("order");
    let kafka = &shop.scene.kafka;
    kafka.configure(&topic, &[("segment.ms", "600000")]);
    for (id, minutes) in [("deleted", 50), ("old", 90), ("2", 30), ("3", 95)] {
        send_aged(&shop, id, minutes, &[]);
    }
    consume(&shop, 4);
    kafka.delete_records(&topic, 1);
    take_effects(&shop);
    rewind(&shop, "20m", &["--dry-run"]).expect(0, &["apply 0 events"]);
    rewind(&shop, "1h", &["--yes"]).expect(0, &["apply 2 events"]);
    consume(&shop, 4);
    assert_eq!(shop.effects(), ["2", "3"]);
}

#[test]
fn events_older_than_the_inbox_are_applied_only_below_the_former_position() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    for (id, minutes) in [("1", 9), ("2", 8), ("1", 9)] {
        send_aged(&shop, id, minutes, &[]);
    }
    consume(&shop, 3);
    sql.run("DELETE FROM walpost.inbox; UPDATE walpost.consumer_position SET forgotten = now()");
    // An operator ignores a late duplicate, and that must not hide its original.
    send_aged(&shop, "2", 8, &[("walpost_replay", "replay")]);
    consume(&shop, 4);
    sql.run("SELECT walpost.consumer_ignore(1, 'applied before'); TRUNCATE effect");
    send_aged(&shop, "late", 7, &[]);
    rewind(&shop, "earliest", &["--yes"]).expect(0, &[]);
    // A second rewind keeps the former position.
    rewind(&shop, "1h", &["--yes"]).expect(0, &[]);
    consume(&shop, 5);
    assert_eq!(shop.effects(), ["1", "2"]);
    assert_eq!(shop.letters(), ["late dead"]);
}

#[test]
fn versions_are_forgotten_only_if_the_topic_has_the_whole_history() {
    let mut shop = Shop::with(1, &format!("{FUNCTION}\n{HOLD}"));
    for version in ["1", "2", "3"] {
        shop.send(version, "a", &format!(r#"{{"v": {version}}}"#));
    }
    consume(&shop, 3);
    take_effects(&shop);
    rewind(&shop, "1h", &["--yes"]).expect(2, &["--to earliest"]);
    rewind(&shop, "earliest", &["--yes"]).expect(0, &["forgets its versions"]);
    consume(&shop, 3);
    assert_eq!(take_effects(&shop), ["1", "2", "3"]);

    shop.scene
        .kafka
        .delete_records(&shop.scene.topic("order"), 1);
    rewind(&shop, "earliest", &["--yes"]).expect(1, &["has lost records"]);
    shop.configure(&format!("{FUNCTION}\nversion = \"payload->v\""));
    rewind(&shop, "1h", &["--dry-run"]).expect(0, &["may no longer reach back"]);
    rewind(&shop, "earliest", &["--yes"])
        .expect(0, &["no longer has its beginning", "keeps its versions"]);
    consume(&shop, 3);
    assert_eq!(take_effects(&shop), ["3"]);
}

#[test]
fn a_service_also_gets_again_what_it_had_applied_above_the_position() {
    let (receiver, url) = Receiver::start();
    let shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\""));
    for (id, key) in [("a1", "a"), ("b1", "b"), ("a2", "a")] {
        shop.send(id, key, "{}");
    }
    consume(&shop, 3);
    // This is the state while the request for b1 hangs.
    shop.scene.sql.run("DELETE FROM walpost.inbox WHERE event_id = 'b1'; UPDATE walpost.consumer_position SET next_offset = 1");
    rewind(&shop, "earliest", &["--yes"]).expect(0, &["apply 2 events", "same Idempotency-Key"]);
    consume(&shop, 3);
    let mut again = receiver.events().split_off(3);
    again.sort_by_key(|id| id.as_bytes()[0]);
    assert_eq!(again, ["a1", "a2", "b1"]);
}

#[test]
fn all_topics_are_rewound_or_none() {
    let mut shop = Shop::new(1);
    let refund = shop.scene.topic("refund");
    shop.scene.create_topic("refund", 1, &[]);
    shop.configure(&format!("{FUNCTION}\ntopic_pattern = '{refund}'"));
    shop.send("1", "a", "{}");
    block_on(send(&shop.producer, &refund, "1", "a", "{}"));
    consume(&shop, 2);
    let sql = &shop.scene.sql;
    sql.run("ALTER TABLE walpost.audit_log ADD CONSTRAINT second_fails CHECK (detail ->> 'consumer' NOT LIKE '%:%')");
    rewind(&shop, "earliest", &["--yes"]).expect(1, &["second_fails"]);
    let state = "SELECT sum(next_offset) + (SELECT count(*) FROM walpost.inbox) FROM walpost.consumer_position";
    assert_eq!(sql.number(state), 4);
    sql.run("ALTER TABLE walpost.audit_log DROP CONSTRAINT second_fails");
    rewind(&shop, "earliest", &["--yes"]).expect(0, &[&refund]);
    consume(&shop, 2);
    assert_eq!(shop.effects(), ["1"; 4]);
}
