//! Which records are repeats, and under which id a dead letter is applied.

use super::{FUNCTION, Shop, http::Receiver};
use crate::harness::until;

#[test]
fn dead_letters_get_the_ids_of_the_corrected_configuration_on_every_version() {
    let mut shop = Shop::new(1);
    for id in ["1", "2", "2"] {
        shop.send_raw(b"a", &[("id", id)]);
    }
    shop.send("3", "a", "{}");
    let mut run = shop.consume();
    shop.wait_letters(&["0/0 dead", "0/1 dead", "0/2 dead", "3 held"]);
    let tag = shop.scene.tag.clone();
    let first = ["dead-letters", "--consumer", &tag, "replay", "1"];
    let refused = shop.walpost.command(&first);
    refused.expect(1, &["consumer.event_id names the header"]);
    run.stop(0);

    shop.walpost.outbox(format!(
        "[[consumer]]\nname = \"{tag}\"\ntopic = \"{}\"\nfrom = \"earliest\"\n{FUNCTION}\nevent_id = \"id\"\n",
        shop.scene.topic("order")
    ));
    shop.send_raw(b"a", &[("id", "1")]);
    shop.send_raw(b"b", &[("id", "4")]);
    let mut run = shop.consume();
    shop.wait_effects(&["4"]);
    shop.wait_letters(&["1 dead", "2 dead", "0/2 resolved", "3 held"]);
    let replay = ["dead-letters", "--consumer", &tag, "replay", "--all"];
    shop.walpost.command(&replay).expect(0, &["applied"]);
    shop.wait_effects(&["4", "1", "2", "3"]);
    run.stop(0);
}

#[test]
fn replayed_events_that_the_inbox_may_have_forgotten_are_kept_and_do_not_count_for_the_guard() {
    let guard = "[dead_letters.guard]\ncount = 1\nwithin = \"1h\"";
    let shop = Shop::with(1, &format!("{FUNCTION}\n{guard}"));
    shop.send("first", "a", "{}");
    let mut run = shop.consume();
    shop.wait_effects(&["first"]);
    let forget = "UPDATE walpost.consumer_position SET forgotten = now() - interval '1 day'";
    shop.scene.sql.run(forget);
    let undated = ("walpost_time", "unknown");
    for (id, key, more) in [
        ("first", "a", undated),
        ("old", "b", ("occurred_at", "2020-01-01T00:00:00Z")),
        ("undated", "c", undated),
        ("young", "d", ("event_type", "OrderPlaced")),
    ] {
        let headers = [("event_id", id), ("walpost_replay", "replay"), more];
        shop.send_raw(key.as_bytes(), &headers);
    }
    shop.wait_effects(&["first", "young"]);
    assert_eq!(shop.letters(), ["old dead", "undated dead"]);
    run.stop(0);
}

#[test]
fn a_replay_after_a_change_of_the_key_does_not_count_for_the_guard() {
    let guard = "[dead_letters.guard]\ncount = 1\nwithin = \"1h\"";
    let shop = Shop::with(1, &format!("{FUNCTION}\n{guard}"));
    for id in ["1", "2", "3"] {
        shop.send(id, "old", "{}");
        let headers = [("event_id", id), ("walpost_replay", "replay")];
        shop.send_raw(format!("new-{id}").as_bytes(), &headers);
    }
    let mut run = shop.consume();
    shop.wait_effects(&["1", "2", "3"]);
    shop.send("4", "old", "{}");
    shop.wait_effects(&["1", "2", "3", "4"]);
    let reused = "SELECT count(*) FROM walpost.consumer_dead_letter WHERE error_code = 'reused_id'";
    assert_eq!(shop.scene.sql.number(reused), 3);
    run.stop(0);
}

#[test]
fn a_known_id_with_another_key_waits_for_an_operator_unless_it_is_a_uuid() {
    const UUID: &str = "9dd4e461-268c-8034-f5c8-564e155c67a6";
    let shop = Shop::new(1);
    for (id, key) in [
        ("2", "bert"),
        (UUID, "bert"),
        ("2", "carl"),
        (UUID, "carl"),
        ("2", "carl"),
        ("3", "carl"),
        ("4", "dora"),
    ] {
        shop.send(id, key, "{}");
    }
    let mut run = shop.consume();
    shop.wait_effects(&["2", UUID, "4"]);
    let letters = "SELECT concat_ws(' ', coalesce(shared_id, event_id), status, error_code) FROM walpost.consumer_dead_letter ORDER BY id";
    assert_eq!(
        shop.scene.sql.column(letters),
        ["2 dead reused_id", "3 held"]
    );
    run.wait_says(
        "record 0/3 has the event id of record 0/1, but another key",
        60,
    );

    let replay = |selection: &[&str]| {
        let command = ["dead-letters", "--consumer", &shop.scene.tag, "replay"];
        shop.walpost.command(&[&command[..], selection].concat())
    };
    replay(&["--all"]);
    assert_eq!(shop.scene.sql.column(letters)[0], "2 dead reused_id");
    replay(&["--code", "reused_id"]).expect(0, &[]);
    shop.wait_effects(&["2", UUID, "4", "2", "3"]);

    // The event stays known after the inbox has forgotten the first one with its id.
    let forget =
        "DELETE FROM walpost.inbox WHERE event_id = '2'; DELETE FROM walpost.consumer_dead_letter";
    shop.scene.sql.run(forget);
    shop.send("2", "carl", "{}");
    shop.send("5", "carl", "{}");
    shop.wait_effects(&["2", UUID, "4", "2", "3", "5"]);
    run.stop(0);
}

#[test]
fn an_id_in_the_value_tells_repeats_also_of_earlier_dead_letters() {
    let mut shop = Shop::with(1, &format!("{FUNCTION}\nevent_id = \"payload->uid\""));
    // Each fills a page of dead letters.
    let filler = "x".repeat(600_000);
    let send = |shop: &Shop, id: &str, data: &str| {
        shop.send(
            "same",
            "a",
            &format!(r#"{{"id": "{id}", "data": "{data}"}}"#),
        );
    };
    for id in ["1", "2", "1"] {
        send(&shop, id, &filler);
    }
    let mut run = shop.consume();
    shop.wait_letters(&["0/0 dead", "0/1 dead", "0/2 dead"]);
    assert!(run.says("field payload->uid is missing"), "{}", run.log());
    run.stop(0);

    shop.configure(&format!("{FUNCTION}\nevent_id = \"payload->id\""));
    send(&shop, "2", "");
    send(&shop, "3", "");
    let mut run = shop.consume();
    shop.wait_letters(&["1 dead", "2 dead", "0/2 resolved", "3 held"]);
    shop.scene
        .sql
        .run("SELECT walpost.consumer_replay(1), walpost.consumer_replay(2)");
    shop.wait_effects(&["1", "2", "3"]);
    let checked = shop.walpost.command(&["check", "--all"]);
    checked.expect(0, &["all 5 sampled records have field payload->id"]);

    shop.send_to(0, "tombstone", None);
    let replay = "SELECT walpost.consumer_replay(id) FROM walpost.consumer_dead_letter WHERE status = 'dead'";
    until("a dead letter", 60, || shop.scene.sql.value(replay));
    shop.wait_effects(&["1", "2", "3", "0/5"]);
    run.stop(0);
}

#[test]
fn find_tells_two_events_with_one_id_apart() {
    let mut shop = Shop::new(1);
    let topic = shop.scene.topic("order");
    shop.configure(&format!(
        "{FUNCTION}\n[[outbox]]\ntable = \"public.outbox\"\ntopic = \"{topic}\""
    ));
    shop.walpost.init();
    let id = "0a0a0a0a-0000-4000-8000-000000000007";
    shop.send_raw(b"a", &[("event_id", id), ("aggregate_type", "payment")]);
    let mut run = shop.consume();
    shop.wait_effects(&[id]);
    let state = || {
        let answer = shop.walpost.command(&["find", id, "--json"]).json();
        answer["consumers"][0]["state"].clone()
    };
    assert_eq!(state(), "applied");
    shop.scene.insert_row(&[("event_id", &format!("'{id}'"))]);
    assert_ne!(state(), "applied");

    shop.scene.sql.run("ALTER TABLE effect ADD UNIQUE (event)");
    shop.send_raw(b"a", &[("event_id", id), ("aggregate_type", "order")]);
    shop.wait_letters(&[&format!("{id}@@order pending")]);
    assert_eq!(state(), "dead_letter");
    run.stop(0);
}

#[test]
fn an_idempotency_key_does_not_depend_on_what_came_first_on_every_version() {
    const UUID: &str = "0a0a0a0a-0000-4000-8000-000000000007";
    let (receiver, url) = Receiver::start();
    let shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\""));
    let (sql, name) = (&shop.scene.sql, &shop.scene.tag);
    let (order, payment) = ("order", "payment");
    let events = [
        (UUID, payment),
        ("1", order),
        ("2", payment),
        ("2", order),
        ("2", payment),
        ("9", payment),
        ("3", order),
    ];
    // The inbox as an earlier release left it, and the keys after the uuid.
    for (inbox, expected) in [
        (&[][..], "1 2@@payment 2 9@@payment 3"),
        (&[(9, payment)], "1@@order 2 2@@order 3@@order"),
        (
            &[(9, payment), (8, order)],
            "1@@order 2@@payment 2@@order 3@@order",
        ),
    ] {
        sql.run("DELETE FROM walpost.inbox; DELETE FROM walpost.consumer_scope");
        for (id, scope) in inbox {
            sql.run(&format!(
                r#"INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at, scope) VALUES ('{name}', '{id}', 0, 0, now(), '{scope}')"#
            ));
        }
        let before = receiver.events().len();
        for (id, scope) in events {
            shop.send_raw(b"a", &[("event_id", id), ("aggregate_type", scope)]);
        }
        let mut run = shop.consume();
        let keys = until("the last event arrives", 60, || {
            let keys = receiver.events().split_off(before);
            keys.last()?.starts_with('3').then(|| keys.join(" "))
        });
        run.stop(0);
        assert_eq!(keys, format!("{UUID} {expected}"));
    }
}

#[test]
fn a_consumer_that_is_renamed_as_the_manual_says_keeps_its_state() {
    let (receiver, url) = Receiver::start();
    let mut shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\""));
    let apply = |shop: &Shop, scope: &str, expected: &[&str]| {
        shop.send_raw(b"a", &[("event_id", "7"), ("aggregate_type", scope)]);
        let mut run = shop.consume();
        until("the event arrives", 60, || {
            (receiver.events().len() >= expected.len()).then_some(())
        });
        run.stop(0);
        assert_eq!(receiver.events(), expected);
    };
    apply(&shop, "order", &["7"]);
    let sql = &shop.scene.sql;
    sql.run("DELETE FROM walpost.inbox");

    let manual = include_str!("../../../docs/consume/consume-failures.md");
    let (_, section) = manual.split_once("## Rename, reset").expect("the section");
    let step = section.split('`').find(|it| it.starts_with("UPDATE"));
    let name = format!("{}_new", shop.scene.tag);
    let step = step
        .expect("a statement")
        .replace("'new'", &format!("'{name}'"));
    let step = step.replace("'old'", &format!("'{}'", shop.scene.tag));
    let tables = "SELECT 'walpost.' || table_name FROM information_schema.columns
        WHERE table_schema = 'walpost' AND column_name = 'consumer'";
    for table in sql.column(tables) {
        assert!(section.contains(&format!("`{table}`")), "{table}");
        sql.run(&step.replace('…', &table));
    }
    shop.walpost.environment("WALPOST_CONSUMER__0__NAME", &name);
    apply(&shop, "payment", &["7", "7@@payment"]);
}

#[test]
fn check_samples_the_oldest_records_until_the_consumer_has_passed_them() {
    let shop = Shop::new(1);
    for _ in 0..3 {
        shop.send_raw(b"a", &[("eventId", "of the relay")]);
    }
    for id in 0..20 {
        shop.send(&id.to_string(), "b", "{}");
    }
    let lacking = [
        "3 of 23 sampled records have no id",
        "the topic begins with",
    ];
    shop.walpost.command(&["check"]).expect(3, &lacking);
    let mut run = shop.consume();
    let passed = "SELECT 1 FROM walpost.consumer_position WHERE next_offset = 23";
    until("all records are read", 60, || shop.scene.sql.value(passed));
    run.stop(0);
    shop.walpost
        .command(&["check", "--all"])
        .expect(0, &["all 20 sampled records have"]);
}
