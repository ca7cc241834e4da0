//! The version guard: an event never follows a higher version of its key.

use super::{FUNCTION, Shop, http::Receiver};
use crate::harness::until;

/// Events are named by key and version. `a3` fails until `repair` is called.
fn passes_over_older_versions(
    mut shop: Shop,
    applied: impl Fn(&Shop) -> Vec<String>,
    repair: impl Fn(&Shop),
) {
    shop.walpost.set("dead_letters.retry_after", ["24h"]);
    let send = |id: &str| {
        let fails = if id == "a3" {
            r#", "fails": "P0001""#
        } else {
            ""
        };
        shop.send(id, &id[..1], &format!(r#"{{"v": {}{fails}}}"#, &id[1..2]));
    };
    let wait_applied = |expected: &[&str]| {
        until(format_args!("{expected:?} are applied"), 60, || {
            let mut applied = applied(&shop);
            applied.sort_by_key(|id| id.as_bytes()[0]);
            (applied == expected).then_some(())
        });
    };
    for id in [
        "a2", "a1", "b5", "b5-equal", "b4", "a3", "a2-held", "a6", "a5", "a1-late",
    ] {
        send(id);
    }
    shop.send("unversioned", "c", "{}");
    let mut run = shop.consume();
    wait_applied(&["a2", "b5", "b5-equal"]);
    let open =
        "SELECT event_id FROM walpost.consumer_dead_letter WHERE status <> 'resolved' ORDER BY 1";
    until("the others are dead letters", 60, || {
        let expected = ["a2-held", "a3", "a5", "a6", "unversioned"];
        (shop.scene.sql.column(open) == expected).then_some(())
    });
    run.wait_says("field payload->v is missing", 60);

    // The versions expire, but that of a key with dead letters stays.
    run.stop(0);
    let mut other = shop.walpost.twin();
    other.environment("WALPOST_CONSUMER__0__KEEP_VERSIONS", "2s");
    let mut run = other.spawn(&["consume"]);
    until("the version of b is forgotten", 60, || {
        let text = "SELECT version FROM walpost.consumer_version WHERE version IS NOT NULL";
        (shop.scene.sql.column(text) == ["2"]).then_some(())
    });
    repair(&shop);
    shop.scene.sql.run("SELECT walpost.consumer_replay(id) FROM walpost.consumer_dead_letter WHERE event_id = 'a3'");
    until("the key is free", 60, || {
        (shop.scene.sql.column(open) == ["unversioned"]).then_some(())
    });
    wait_applied(&["a2", "a3", "a6", "b5", "b5-equal"]);
    until("the stale dead letters are counted", 60, || {
        let stale = other.metric("walpost_consumer_events_total", "result=\"stale\"");
        (stale == Some(2.0)).then_some(())
    });
    run.stop(0);
}

const GUARD: &str = "version = \"payload->v\"";

#[test]
fn a_function_gets_no_older_version_on_every_version() {
    let shop = Shop::with(1, &format!("{FUNCTION}\n{GUARD}"));
    let repair = |shop: &Shop| shop.scene.sql.run("INSERT INTO mended VALUES ('a3')");
    passes_over_older_versions(shop, Shop::effects, repair);
}

#[test]
fn a_receiver_gets_no_older_version() {
    let (receiver, url) = Receiver::start();
    receiver.set("a3", 422);
    let shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\"\n{GUARD}"));
    passes_over_older_versions(shop, |_| receiver.events(), |_| receiver.set("a3", 204));
}

#[test]
fn each_aggregate_type_of_a_topic_has_its_own_versions() {
    let shop = Shop::with(1, &format!("{FUNCTION}\nversion = \"v\""));
    let (sql, name) = (&shop.scene.sql, &shop.scene.tag);
    // As an earlier release has stored it.
    sql.run(&format!(
        "INSERT INTO walpost.consumer_version VALUES ('{name}', sha256('a'), 4)"
    ));
    let send = |ids: [&str; 2]| {
        for id in ids {
            let headers = [
                ("event_id", id),
                ("aggregate_type", &id[..1]),
                ("v", &id[1..]),
            ];
            shop.send_raw(b"a", &headers);
        }
    };
    send(["o3", "o6"]);
    let mut run = shop.consume();
    shop.wait_effects(&["o6"]);
    send(["o5", "c2"]);
    shop.wait_effects(&["o6", "c2"]);
    send(["c1", "c3"]);
    shop.wait_effects(&["o6", "c2", "c3"]);
    run.wait_says("skipped stale events", 60);
    run.stop(0);
}

/// After partitions were added, two owners can have events of one key at the same time.
#[test]
fn a_function_waits_for_the_transaction_of_another_version() {
    let shop = Shop::with(1, &format!("{FUNCTION}\n{GUARD}"));
    let (sql, name) = (&shop.scene.sql, &shop.scene.tag);
    sql.run(&format!(
        "BEGIN; INSERT INTO walpost.consumer_version VALUES ('{name}', sha256('a'), 7)"
    ));
    shop.send("older", "a", r#"{"v": 6}"#);
    shop.send("newer", "a", r#"{"v": 8}"#);
    let mut run = shop.consume();
    until("it waits", 60, || {
        sql.value("SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))")
    });
    sql.run("COMMIT");
    shop.wait_effects(&["newer"]);
    run.stop(0);
}

#[test]
fn the_functions_of_the_manual_keep_the_newest_state() {
    let shop = Shop::with(1, "function = \"public.both\"\nversion = \"payload->v\"");
    let blocks = include_str!("../../../docs/consume/projections.md")
        .split("```sql\n")
        .skip(1);
    let blocks: String = blocks
        .filter_map(|block| block.split("```").next())
        .collect();
    let (sql, role) = (&shop.scene.sql, shop.scene.server.publisher_name());
    sql.run(&format!(
        "SET ROLE {role}; CREATE TABLE public.orders AS SELECT 'a' AS id, 'paid' AS status; {blocks}
        CREATE FUNCTION public.both(e walpost.event) RETURNS void LANGUAGE sql AS 'SELECT public.show_order(e); SELECT public.refresh_order(e)';
        RESET ROLE"
    ));
    for version in ["1", "3", "2"] {
        shop.send(version, "a", &format!(r#"{{"v": {version}}}"#));
    }
    let mut run = shop.consume();
    until("all are settled", 60, || {
        sql.value("SELECT 1 FROM walpost.consumer_position WHERE next_offset = 3")
    });
    let both =
        "SELECT (state->>'v') || ' ' || status FROM order_state JOIN order_summary USING (id)";
    assert_eq!(sql.column(both), ["3 paid"]);
    run.stop(0);
}
