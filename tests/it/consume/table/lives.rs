//! An application's ordinary life: bad deploys, keys that return, and events that are no states.

use serde_json::json;

use super::{
    Event, STATE, VIEW, event, letters, note, send, shop, tombstone, uuid, view, wait_counted,
    wait_settled, wait_view,
};
use crate::{
    consume::{
        FUNCTION, Shop,
        audit::{audit, consume_until},
        rewind::rewind,
    },
    harness::{sql::Sql, until},
};

fn at(position: &'static str, event: Event) -> Event {
    Event {
        id: format!("{}@{position}", event.id),
        position: Some(position),
        ..event
    }
}

fn open_letters(shop: &Shop) -> Vec<String> {
    shop.scene.sql.column(
        "SELECT coalesce(shared_id, event_id) || ' ' || coalesce(error_code, status) FROM walpost.consumer_dead_letter
         WHERE status NOT IN ('resolved', 'ignored') ORDER BY id",
    )
}

fn replay(shop: &Shop, selection: &[&str], said: &str) {
    let words = ["dead-letters", "--consumer", &shop.scene.tag, "replay"];
    shop.walpost
        .command(&[&words[..], selection].concat())
        .expect(0, &[said]);
}

#[test]
fn a_higher_version_resolves_its_keys_dead_letters_and_an_equal_one_does_not() {
    let shop = shop(1, VIEW, STATE);
    let mut events = Vec::from_iter((0..40).map(|n| note(&format!("k{n:02}"), 1, "fits")));
    events[13] = note("a", 1, "far too long");
    events[27] = note("b", 1, "far too long");
    send(&shop, &events);
    let mut run = shop.consume();
    wait_settled(&shop, 40);
    send(&shop, &[note("a", 2, "still too long")]);
    wait_settled(&shop, 41);
    assert_eq!(open_letters(&shop), ["a1 22001", "b1 22001", "a2 22001"]);
    let summary = "SELECT error_summary FROM walpost.consumer_dead_letter WHERE id = 1";
    assert_eq!(
        shop.scene.sql.column(summary),
        ["column note: SQLSTATE 22001"]
    );
    let audit = ["audit", "--consumer", &shop.scene.tag];
    shop.walpost
        .command(&audit)
        .expect(0, &["3 events not applied"]);
    let equal = Event {
        id: "equal".into(),
        ..note("b", 1, "equal")
    };
    send(&shop, &[note("a", 3, "good"), equal]);
    wait_settled(&shop, 43);
    assert_eq!(view(&shop)[..2], ["a 3 good", "b 1 equal"]);
    assert_eq!(view(&shop).len(), 40);
    assert_eq!(
        letters(&shop),
        ["a1 superseded", "b1 22001", "a2 superseded"]
    );
    run.stop(0);
}

#[test]
fn the_states_that_release_0_10_has_held_go_on() {
    let shop = shop(1, VIEW, STATE);
    send(&shop, &[note("a", 1, "far too long")]);
    consume_until(&shop, 1);
    let as_before = "UPDATE walpost.consumer_dead_letter SET version = NULL, holds_key = true;
        INSERT INTO walpost.consumer_dead_letter (consumer, event_id, shared_id, scope, partition, \"offset\", key, headers, value, record_at, status)
        SELECT consumer, regexp_replace(event_id, '1$', n::text), shared_id, scope, 0, n, key, replace(headers::text, '\"1\"', format('\"%s\"', n))::jsonb,
          CASE n WHEN 2 THEN value ELSE '{\"note\": \"good\"}' END, record_at, 'held'
        FROM walpost.consumer_dead_letter, generate_series(2, 3) AS n ORDER BY n";
    shop.scene.sql.run(as_before);
    let mut run = shop.consume();
    wait_view(&shop, &["a 3 good"]);
    assert!(open_letters(&shop).is_empty());
    run.stop(0);
}

#[test]
fn a_key_that_begins_again_gets_a_dead_letter_until_its_version_passes_the_tombstone() {
    let shop = shop(1, VIEW, STATE);
    let first_life = [
        at("0/1:1", note("a", 1, "first")),
        at("0/3:1", tombstone("a", 3)),
    ];
    send(&shop, &first_life);
    let mut run = shop.consume();
    wait_settled(&shop, 2);
    send(&shop, &[at("0/4:1", note("a", 1, "second"))]);
    // Repeats and a replay are stale, and resolve nothing.
    send(&shop, &first_life);
    send(&shop, &[note("a", 2, "replay")]);
    wait_settled(&shop, 6);
    assert_eq!(open_letters(&shop), ["a1@0/4:1 version_late"]);
    shop.scene.sql.run("SELECT walpost.consumer_replay(1)");
    until("the replay has failed", 60, || {
        let dead = "SELECT 1 FROM walpost.consumer_dead_letter WHERE status = 'dead'";
        shop.scene.sql.value(dead)
    });
    assert!(view(&shop).is_empty());
    send(&shop, &[at("0/5:1", note("a", 4, "second"))]);
    wait_view(&shop, &["a 4 second"]);
    assert!(open_letters(&shop).is_empty());
    run.stop(0);
}

#[test]
fn a_tombstone_that_has_failed_hides_no_new_state() {
    let child = "CREATE TABLE child (parent text REFERENCES order_view); INSERT INTO order_view VALUES ('a', 2); INSERT INTO child VALUES ('a')";
    let shop = shop(1, &format!("{VIEW}; {child}"), STATE);
    send(&shop, &[at("0/3:1", tombstone("a", 3))]);
    let mut run = shop.consume();
    wait_settled(&shop, 1);
    send(&shop, &[at("0/4:1", note("a", 1, "second"))]);
    wait_settled(&shop, 2);
    shop.scene.sql.run("SELECT walpost.consumer_replay(2)");
    until("the replay has failed", 60, || {
        let dead = "SELECT 1 FROM walpost.consumer_dead_letter WHERE id = 2 AND status = 'dead'";
        shop.scene.sql.value(dead)
    });
    shop.scene
        .sql
        .run("DELETE FROM child; SELECT walpost.consumer_replay(1)");
    wait_view(&shop, &[]);
    assert_eq!(open_letters(&shop), ["a1@0/4:1 version_late"]);
    run.stop(0);
}

#[test]
fn a_function_is_told_of_a_key_that_begins_again_and_its_key_is_not_held() {
    let shop = Shop::with(1, &format!("{FUNCTION}\nversion = 'aggregate_version'"));
    send(&shop, &[at("0/3:1", tombstone("a", 3))]);
    let mut run = shop.consume();
    wait_settled(&shop, 1);
    send(
        &shop,
        &[
            at("0/2:1", note("a", 2, "repeat")),
            at("0/4:1", note("a", 1, "second")),
            at("0/5:1", note("a", 3, "equal")),
        ],
    );
    shop.wait_effects(&["a3@0/3:1", "a3@0/5:1"]);
    assert_eq!(open_letters(&shop), ["a1@0/4:1 version_late"]);
    run.stop(0);
}

#[test]
fn a_tombstone_without_a_version_keeps_its_place_until_an_operator_replays_it() {
    for handler in [
        STATE.to_owned(),
        format!("{FUNCTION}\nversion = 'aggregate_version'"),
    ] {
        let shop = shop(1, VIEW, &handler);
        let without_version = Event {
            version: None,
            ..tombstone("a", 0)
        };
        let events = [
            note("a", 2, "first"),
            without_version,
            note("a", 1, "second"),
        ];
        let [first, second, third] = events;
        send(
            &shop,
            &[at("0/1:1", first), at("0/2:1", second), at("0/3:1", third)],
        );
        shop.walpost
            .command(&["check"])
            .expect(3, &["the tombstone has no version"]);
        let mut run = shop.consume();
        wait_settled(&shop, 3);
        let waiting = ["a0@0/2:1 no_version", "a1@0/3:1 held"];
        assert_eq!(open_letters(&shop), waiting);
        replay(
            &shop,
            &["--all"],
            "left out 1 dead letter with code no_version",
        );
        assert_eq!(open_letters(&shop), waiting);
        replay(&shop, &["--code", "no_version"], "dead letter 1");
        until("the tombstone has its key's version", 60, || {
            (open_letters(&shop) == ["a1@0/3:1 version_late"]).then_some(())
        });
        assert!(view(&shop).is_empty());
        run.stop(0);
    }
}

#[test]
fn types_decide_what_is_a_state_and_missing_members_are_counted() {
    let definition = "CREATE TABLE order_view (id text PRIMARY KEY, version bigint, note text, paid timestamptz)";
    let columns = STATE.replace(
        r#""payload->note""#,
        r#"["payload->remark", "payload->note"], paid = "seconds(payload->paid)""#,
    );
    let mut shop = shop(
        1,
        definition,
        &format!("{columns}\ndelete_types = ['Deleted']"),
    );
    let typed = |number, kind, event| Event {
        id: uuid(number),
        kind,
        ..event
    };
    send(
        &shop,
        &[
            typed(
                1,
                "Placed",
                event("a", 1, r#"{"remark": "new", "paid": 86400}"#),
            ),
            typed(2, "Placed", note("b", 1, "old")),
            typed(3, "Placed", note("c", 1, "gone")),
            typed(4, "Deleted", event("c", 2, "{}")),
            typed(5, "Paid", event("a", 2, r#"{"cents": 1200}"#)),
        ],
    );
    let checked = shop.walpost.command(&["check"]);
    checked.expect(
        3,
        &["has none of the paths", "as a row of public.order_view"],
    );
    let mut run = shop.consume();
    wait_settled(&shop, 5);
    assert_eq!(view(&shop), ["a 1 new", "b 1 old"]);
    let paid = "SELECT count(*) FROM order_view WHERE paid = to_timestamp(86400)";
    assert_eq!(shop.scene.sql.number(paid), 1);
    assert_eq!(letters(&shop), [format!("{} no_state", uuid(5))]);
    until("the missing member is counted", 60, || {
        shop.walpost
            .metric("walpost_consumer_missing_members_total", "column=\"paid\"")
    });
    run.stop(0);

    shop.configure(&format!(
        "{columns}\ndelete_types = ['Deleted']\ntypes = ['Placed']"
    ));
    shop.scene.sql.run("SELECT walpost.consumer_replay(1)");
    let mut run = shop.consume();
    shop.walpost.wait_ready();
    wait_counted(&shop, "skipped", 1.0);
    run.stop(0);
    assert_eq!(audit(&shop, "", 0)["skipped"], 1);
    let found = shop.walpost.command(&["find", &uuid(5), "--json"]).json();
    assert_eq!(found["consumers"][0]["state"], "skipped");
    shop.scene.sql.run("UPDATE order_view SET paid = now()");
    let said = [
        "column paid loses its value in 1 row",
        "skips 1 record whose types",
    ];
    rewind(&shop, "earliest", &["--dry-run"]).expect(0, &said);
}

#[test]
fn find_and_the_audit_agree_on_a_tombstone_with_the_version_of_its_row() {
    let shop = shop(1, VIEW, STATE);
    let state = || {
        shop.walpost.command(&["find", &uuid(1), "--json"]).json()["consumers"][0]["state"].clone()
    };
    send(&shop, &[note("a", 5, "five")]);
    consume_until(&shop, 1);
    send(
        &shop,
        &[Event {
            id: uuid(1),
            ..tombstone("a", 5)
        }],
    );
    assert_eq!(
        (state(), &audit(&shop, "", 0)["pending"]),
        (json!("waiting"), &json!(1))
    );
    consume_until(&shop, 2);
    assert_eq!(state(), "applied");
    shop.scene
        .sql
        .run("INSERT INTO order_view VALUES ('a', 5, 'restored')");
    assert_eq!(
        (state(), &audit(&shop, "", 3)["missing"]),
        (json!("passed"), &json!(1))
    );
}

#[test]
fn a_locked_row_stops_only_its_partition() {
    let shop = shop(2, VIEW, STATE);
    let to = |partition, event| {
        [Event {
            partition: Some(partition),
            ..event
        }]
    };
    send(&shop, &to(0, note("locked", 1, "one")));
    send(&shop, &to(1, note("other", 1, "one")));
    let mut run = shop.consume();
    wait_settled(&shop, 2);
    let application = Sql::new(shop.scene.server.superuser(&shop.scene.tag));
    application.run("BEGIN; SELECT FROM order_view WHERE id = 'locked' FOR UPDATE");
    send(&shop, &to(0, note("locked", 2, "two")));
    run.wait_says("keeps a row locked", 60);
    send(&shop, &to(1, tombstone("other", 2)));
    wait_view(&shop, &["locked 1 one"]);
    application.run("COMMIT");
    wait_view(&shop, &["locked 2 two"]);
    assert!(letters(&shop).is_empty());
    run.stop(0);
}
