//! `version_gaps = "hold"`: an event waits for its predecessor.

use super::{FUNCTION, Shop, http::Receiver};
use crate::harness::{Scene, Walpost, always, until};

pub const HOLD: &str = "version = \"payload->v\"\nversion_gaps = \"hold\"\nfirst_version = 1";

/// Events are named by key and version. `c2` fails until `repair` is called.
pub fn holds_gaps(
    (scene, walpost): (&Scene, &mut Walpost),
    send: impl Fn(&str, &str, &str),
    applied: impl Fn() -> Vec<String>,
    repair: impl Fn(),
) {
    walpost
        .set("dead_letters.retry_after", ["24h"])
        .environment("WALPOST_DEAD_LETTERS__GUARD__COUNT", "3");
    let send = |ids: &str| {
        for id in ids.split(' ') {
            let fails = if id == "c2" {
                r#", "fails": "P0001""#
            } else {
                ""
            };
            send(id, &id[..1], &format!(r#"{{"v": {}{fails}}}"#, &id[1..2]));
        }
    };
    let wait_for = |effects: &str, letters: &[&str]| {
        let open = "SELECT concat_ws(' ', event_id, status, error_code, nullif(attempts, 0))
            FROM walpost.consumer_dead_letter WHERE status <> 'resolved' ORDER BY event_id::bytea";
        until(format_args!("{effects} and {letters:?}"), 30, || {
            let mut applied = applied();
            applied.sort_by_key(|id| id.as_bytes()[0]);
            (applied.join(" ") == effects && scene.sql.column(open) == letters).then_some(())
        });
    };
    let replay = |id: &str| {
        scene.sql.run(&format!("SELECT walpost.consumer_replay(id) FROM walpost.consumer_dead_letter WHERE event_id = '{id}'"));
    };
    send("a1 a5 a3 a4 a3' a3 b3 b2 c1 c4 c2 c5 c3");
    let mut run = walpost.spawn(&["consume"]);
    let gaps = ["a3", "a3'", "a4", "a5", "b2", "b3"].map(|id| format!("{id} pending version_gap"));
    let code = until("c2 fails", 60, || {
        scene
            .sql
            .value("SELECT error_code FROM walpost.consumer_dead_letter WHERE event_id = 'c2'")
    });
    let failed = format!("c2 pending {code}");
    let of_c = [&failed, "c3 held", "c4 pending version_gap", "c5 held"];
    let mut letters: Vec<_> = gaps.iter().map(String::as_str).chain(of_c).collect();
    wait_for("a1 c1", &letters);
    let text = "SELECT error_text FROM walpost.consumer_dead_letter WHERE event_id = 'a5'";
    assert!(scene.sql.value(text).unwrap().contains("version 2"));
    run.stop(0);

    send("a2 a2' a6");
    let mut run = walpost.spawn(&["consume"]);
    let a = "a1 a2 a2' a3 a3' a4 a5 a6";
    letters.drain(..4);
    wait_for(&format!("{a} c1"), &letters);

    repair();
    replay("c2");
    replay("b3");
    wait_for(&format!("{a} b2 b3 c1 c2 c3 c4 c5"), &[]);
    let accepted = "SELECT event_id FROM walpost.audit_log WHERE detail->>'accepted' = 'version_gap' ORDER BY 1";
    assert_eq!(scene.sql.column(accepted), ["b2", "b3"]);

    send("b1 b4");
    wait_for(
        &format!("{a} b2 b3 c1 c2 c3 c4 c5"),
        &["b1 dead version_late", "b4 held"],
    );
    replay("b1");
    wait_for(&format!("{a} b2 b3 b1 b4 c1 c2 c3 c4 c5"), &[]);
    let metric = |name: &str| walpost.metric(&format!("walpost_consumer_{name}"), "");
    assert!(metric("handler_seconds_count") >= Some(3.0));
    assert!(metric("rebalances_total") >= Some(1.0));
    assert_eq!(metric("retries_total"), Some(0.0));
    run.stop(0);
}

fn in_a_topic(shop: &Shop, applied: impl Fn() -> Vec<String>, repair: impl Fn()) {
    let send = |id: &str, key: &str, payload: &str| shop.send(id, key, payload);
    holds_gaps(
        (&shop.scene, &mut shop.walpost.twin()),
        send,
        applied,
        repair,
    );
}

#[test]
fn a_function_gets_each_version_in_order_on_every_version() {
    let shop = Shop::with(1, &format!("{FUNCTION}\n{HOLD}"));
    let repair = || shop.scene.sql.run("INSERT INTO mended VALUES ('c2')");
    in_a_topic(&shop, || shop.effects(), repair);
}

#[test]
fn a_receiver_gets_each_version_in_order() {
    let (receiver, url) = Receiver::start();
    receiver.set("c2", 422);
    let shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\"\n{HOLD}"));
    in_a_topic(&shop, || receiver.events(), || receiver.set("c2", 204));
}

#[test]
fn max_held_rows_bounds_the_events_that_wait_and_lets_the_next_start_close_the_gap() {
    // With a short `keep`, letters are counted every second.
    let mut shop = Shop::with(1, &format!("{FUNCTION}\n{HOLD}\nkeep = \"4s\""));
    shop.walpost.set("dead_letters.max_held_rows", 1);
    shop.send("2", "a", r#"{"v": 2}"#);
    shop.send("3", "a", r#"{"v": 3}"#);
    shop.consume()
        .expect_end(5, &["2 events wait", "max_held_rows"], 60);
    let mut run = shop.consume();
    // The limit is checked every 5 s.
    always("it runs", 6, || run.alive());
    until("an alert can find them", 60, || {
        let held = shop
            .walpost
            .metric("walpost_consumer_dead_letters", "held\"");
        (held == Some(2.0)).then_some(())
    });
    shop.send("1", "a", r#"{"v": 1}"#);
    shop.wait_effects(&["1", "2", "3"]);
    run.stop(0);
}

#[test]
fn a_replayed_tombstone_without_a_version_follows_the_events_before_it() {
    let shop = Shop::with(1, &format!("{FUNCTION}\n{HOLD}"));
    let send = |v: u8| shop.send(&format!("a{v}"), "a", &format!(r#"{{"v": {v}}}"#));
    send(1);
    send(3);
    shop.send_to(0, "a", None);
    let mut run = shop.consume();
    let replay = "SELECT walpost.consumer_replay(id) FROM walpost.consumer_dead_letter WHERE error_code = 'no_version'";
    crate::harness::until("a dead letter", 60, || shop.scene.sql.value(replay));
    send(2);
    shop.wait_effects(&["a1", "a2", "a3", "a"]);
    run.stop(0);
}

#[test]
fn keys_that_would_have_no_effect_are_refused() {
    let mut shop = Shop::new(1);
    for (keys, words) in [
        ("version_gaps = \"hold\"", "needs `version`"),
        ("version = \"v\"\nfirst_version = 1", "first_version"),
    ] {
        shop.configure(&format!("{FUNCTION}\n{keys}"));
        shop.walpost.command(&["consume"]).expect(2, &[words]);
    }
}
