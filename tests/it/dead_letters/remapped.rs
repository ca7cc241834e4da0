//! Dead letters follow the configuration with which the publisher starts.

use super::{act, heal, large, letters, small_topic, wait_statuses};
use crate::harness::{Dice, Scene, Walpost, records::Record, until};

/// Returns a stopped publisher with a dead letter of key `a` and a held row behind it.
fn with_two_letters(scene: &Scene) -> Walpost {
    let walpost = small_topic(scene);
    scene.create_topic("new.order", 1, &[]);
    let mut run = scene.started(&walpost);
    large(scene, "a");
    wait_statuses(scene, &["pending"]);
    scene.insert("a", 1);
    wait_statuses(scene, &["pending", "held"]);
    run.stop(0);
    walpost
}

/// Returns the new topic's records, once it has the events of all dead letters in their order.
fn arrived(scene: &Scene, statuses: &[&str]) -> Vec<Record> {
    let letters = wait_statuses(scene, statuses).into_iter();
    let sent = letters.filter(|letter| letter.status == "resolved");
    let sent: Vec<_> = sent.map(|letter| letter.event_id).collect();
    let records = scene.kafka.read(&scene.topic("new.order"));
    let ids = records.iter().filter_map(|it| it.header("event_id"));
    assert_eq!(ids.collect::<Vec<_>>(), sent);
    assert_eq!(scene.kafka.count(&scene.topic("order")), Some(0));
    records
}

#[test]
fn topic_key_and_value_follow_and_the_new_key_is_held() {
    let scene = Scene::new();
    let mut walpost = with_two_letters(&scene);
    act(&scene, "ignore(2, 'to be resent')");
    scene.sql.run("DELETE FROM outbox");
    walpost
        .set("outbox.topic", scene.topic("new.order"))
        .set("outbox.key", "aggregate_type")
        .set("outbox.format", "envelope");
    let mut run = scene.started(&walpost);
    scene.insert("b", 1);
    wait_statuses(&scene, &["pending", "ignored", "held"]);
    act(&scene, "replay(1)");
    wait_statuses(&scene, &["resolved", "ignored", "resolved"]);
    act(
        &scene,
        &format!("resend('{}')", letters(&scene)[1].event_id),
    );
    for record in arrived(&scene, &["resolved", "ignored", "resolved", "resolved"]) {
        assert_eq!(record.key.as_deref(), Some(&b"order"[..]));
        assert!(record.value.expect("a value").starts_with(b"{\"event_id\""));
    }
    run.stop(0);
}

#[test]
fn a_wrong_mapping_loses_nothing_and_a_row_without_a_key_is_released() {
    let scene = Scene::new();
    let mut walpost = with_two_letters(&scene);
    walpost.set("outbox.topic", "{payload}");
    scene.started(&walpost).stop(0);
    assert_eq!(letters(&scene)[1].topic, "");
    walpost
        .set("outbox.topic", scene.topic("new.order"))
        .set("outbox.key", "");
    let mut run = scene.started(&walpost);
    assert_eq!(arrived(&scene, &["pending", "resolved"])[0].key, None);
    run.stop(0);
}

/// Does what the dead letters' errors advise until none is open, and always to the newest one that
/// allows it. Returns how many needed a resend.
pub(super) fn repair(scene: &Scene) -> usize {
    let mut resent = 0;
    until("no dead letter is open", 120, || {
        let all = letters(scene);
        let newest = all
            .iter()
            .rfind(|it| matches!(&*it.status, "pending" | "dead"));
        match newest {
            Some(letter) if letter.status == "pending" => {
                // The publisher replays it too, once it has found a topic that was missing.
                scene.sql.run(&format!(
                    "SELECT walpost.replay(id) FROM (SELECT id FROM walpost.dead_letter
                       WHERE id = {} AND status = 'pending' FOR UPDATE) still",
                    letter.id
                ));
            }
            Some(letter) => {
                assert!(letter.text.contains("dead-letters resend"), "{letter:?}");
                act(scene, &format!("resend('{}')", letter.event_id));
                until("it is resent", 60, || {
                    letters(scene).pop().filter(|it| it.status == "resolved")
                });
                act(scene, &format!("ignore({}, 'resent')", letter.id));
                resent += 1;
            }
            None => {}
        }
        all.iter()
            .all(|it| matches!(&*it.status, "resolved" | "ignored"))
            .then_some(())
    });
    resent
}

/// Stores the events of two keys, of which random ones are giant or older than column `new`. After a
/// start with this mapping, each key must get what the stream makes of the same rows, in their order.
/// `is_filled`: the older rows have their values of `new` before that start.
fn follows_or_waits(topic: &str, more: &str, is_filled: bool) {
    let mut dice = Dice::new();
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    scene.create_topic("new.a", 1, &[("max.message.bytes", "2000000")]);
    scene.create_topic("new.b", 1, &[("max.message.bytes", "2000000")]);
    walpost.set("outbox.format", *dice.pick(&["raw", "envelope"]));
    let insert = |key: &str, size: usize, has_column: bool| {
        let key = format!("'{key}'");
        let payload = format!("jsonb_build_object('of', {key}, 'pad', repeat('x', {size}))");
        let columns = [
            ("aggregate_id", &*key),
            ("payload", &*payload),
            ("new", &*key),
        ];
        scene.insert_row(&columns[..2 + usize::from(has_column)]);
    };
    let mut run = scene.started(&walpost);
    let giant = dice.between(0, 6);
    let added = dice.between(1, 4);
    for number in 0..6 {
        if number == added {
            scene.sql.run("ALTER TABLE outbox ADD new text");
        }
        let size = if number == giant {
            1_100_000
        } else if number < 2 {
            30_000
        } else {
            1
        };
        insert(["a", "b"][number as usize % 2], size, number >= added);
    }
    wait_statuses(
        &scene,
        &["pending", "pending", "held", "held", "held", "held"],
    );
    scene.wait_confirmed(60);
    run.stop(0);

    let fill = || scene.sql.run("UPDATE outbox SET new = aggregate_id");
    if is_filled {
        fill();
    }
    walpost
        .set("kafka.properties.message.max.bytes", 2_000_000)
        .outbox(format!(
            "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\nformat = '{}'\n{more}",
            scene.topic(topic),
            dice.pick(&["raw", "envelope"])
        ));
    let mut run = scene.started(&walpost);
    insert("a", 1, true);
    scene.wait_confirmed(60);
    fill();
    repair(&scene);

    scene.sql.run("CREATE TEMPORARY TABLE again AS TABLE outbox; DELETE FROM outbox; INSERT INTO outbox SELECT * FROM again ORDER BY seq");
    for (topic, events) in [("new.a", 4), ("new.b", 3)] {
        let records = scene.kafka.wait(&scene.topic(topic), 2 * events, 60);
        let (sent, streamed) = records.split_at(records.len() / 2);
        for (sent, streamed) in sent.iter().zip(streamed) {
            assert_eq!(sent.event_id(), streamed.event_id(), "the order in {topic}");
            assert!(
                super::content::content(sent) == super::content::content(streamed),
                "event {}",
                sent.event_id()
            );
        }
    }
    assert_eq!(scene.kafka.count(&scene.topic("order")), Some(0));
    run.stop(0);
}

#[test]
fn keys_stay_in_order_with_a_key_inside_the_payload() {
    follows_or_waits("new.{aggregate_id}", "key = 'payload->of'", true);
}

#[test]
fn keys_stay_in_order_with_a_topic_that_older_rows_lack() {
    follows_or_waits("new.{new}", "", false);
}

#[test]
fn keys_stay_in_order_with_a_payload_that_older_rows_lack() {
    follows_or_waits("new.{aggregate_id}", "columns.payload = 'new'", true);
}

#[test]
fn a_new_event_waits_for_dead_letters_that_lack_its_topics_column() {
    let scene = Scene::new();
    let mut walpost = with_two_letters(&scene);
    scene
        .sql
        .run("ALTER TABLE outbox ADD tenant text DEFAULT 'new'");
    walpost.set("outbox.topic", scene.topic("{tenant}.order"));
    let mut run = scene.started(&walpost);
    run.wait_says("cannot follow the present mapping", 60);
    scene.insert("a", 1);
    wait_statuses(&scene, &["pending", "held", "held"]);
    assert_eq!(repair(&scene), 2);
    let records = scene.kafka.read(&scene.topic("new.order"));
    assert_eq!(
        records.iter().map(super::seq).collect::<Vec<_>>(),
        [1, 2, 3]
    );
    run.stop(0);
}

#[test]
fn a_key_splits_without_reading_its_dead_letters_for_each_other() {
    const EVENTS: i64 = 600;
    let scene = Scene::new();
    let mut walpost = with_two_letters(&scene);
    let mut run = scene.started(&walpost);
    scene.sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', 'a', CASE WHEN 2 * i > {EVENTS} THEN 'U' ELSE 'T' END, '1' FROM generate_series(1, {EVENTS}) i"
    ));
    scene.wait_confirmed(60);
    run.stop(0);
    // It keeps the second topic's events from being released.
    let first = 3 + EVENTS / 2;
    scene.sql.run(&format!("UPDATE walpost.dead_letter SET status = 'dead' WHERE id = {first}; ANALYZE walpost.dead_letter"));
    let rows_read = || {
        let sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'walpost:%'";
        until("the sessions have ended", 60, || {
            (scene.sql.number(sessions) == 0).then_some(())
        });
        scene.sql.number("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'dead_letter'")
    };
    let before = rows_read();
    walpost.set("outbox.topic", scene.topic("{event_type}"));
    scene.started(&walpost).stop(0);
    let read = rows_read() - before;
    assert!(read < 100 * EVENTS, "{read} rows");
    assert_eq!(
        letters(&scene).pop().and_then(|it| it.held_behind),
        Some(first)
    );
}

#[test]
fn resolved_records_and_rows_lose_their_unmapped_columns_and_can_be_resent() {
    let scene = Scene::new();
    let mut walpost = small_topic(&scene);
    scene
        .sql
        .run("ALTER TABLE outbox ADD author text DEFAULT 'ann@example.com'");
    let mut run = scene.started(&walpost);
    let record = large(&scene, "a");
    let row = scene.insert_row(&[("headers", "'[1]'")]);
    wait_statuses(&scene, &["pending", "pending"]);
    scene.sql.run("DELETE FROM outbox; UPDATE walpost.dead_letter SET raw = jsonb_set(raw, '{headers}', 'null')");
    let copies = "SELECT count(*) FROM walpost.dead_letter d WHERE d::text LIKE '%ann@%'";
    assert_eq!(scene.sql.number(copies), 2);
    heal(&scene);
    assert_eq!(repair(&scene), 0);
    assert_eq!(scene.sql.number(copies), 0);
    run.stop(0);
    walpost.set("outbox.format", "envelope");
    let mut run = scene.started(&walpost);
    for event in [record, row] {
        act(&scene, &format!("resend('{event}')"));
    }
    for record in &scene.wait_records(4)[2..] {
        assert!(
            record
                .value
                .as_ref()
                .is_some_and(|it| it.starts_with(b"{\"event_id\""))
        );
    }
    run.stop(0);
}
