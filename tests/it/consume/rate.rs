//! `rate_limit` holds for all partitions together, and held keys catch up in batches.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use futures_util::future::join_all;

use super::{FUNCTION, Shop, gaps::HOLD, http::Receiver};
use crate::harness::{block_on, proxy::Proxy, until};

/// The time in which a consumer with two partitions applies 60 events. It is measured from the last
/// moment without an effect, so a slow machine only lengthens it.
fn time_of_backlog(shop: &Shop, applied: impl Fn() -> usize) -> Duration {
    for event in 0..60 {
        shop.send_to(event % 2, &event.to_string(), Some("{}"));
    }
    let began = Cell::new(Instant::now());
    let mut run = shop.consume();
    until("all are applied", 60, || {
        let (now, count) = (Instant::now(), applied());
        if count == 0 {
            began.set(now);
        }
        (count == 60).then_some(())
    });
    let time = began.get().elapsed();
    run.stop(0);
    time
}

#[test]
fn a_function_gets_no_more_events_than_the_limit() {
    let shop = Shop::with(2, &format!("{FUNCTION}\nrate_limit = 20"));
    let time = time_of_backlog(&shop, || shop.effects().len());
    // The last batch of each partition, with 10 events, comes before its pause.
    assert!(time >= Duration::from_millis(1500), "{time:?}");
    let largest =
        "SELECT max(count) FROM (SELECT count(*) FROM walpost.inbox GROUP BY processed_at) batches";
    assert!(shop.scene.sql.number(largest) <= 10);
}

#[test]
fn a_receiver_gets_no_more_requests_than_the_limit() {
    let (receiver, url) = Receiver::start();
    let shop = Shop::with(
        2,
        &format!("handler = \"http\"\nurl = \"{url}\"\nrate_limit = 20"),
    );
    let time = time_of_backlog(&shop, || receiver.events().len());
    assert!(time >= Duration::from_millis(2900), "{time:?}");
}

/// Replays 100 keys with 5 events each, and returns the round trips to PostgreSQL. Each key's first event has failed.
/// After `repair` only event 242 fails, the third of its key.
fn round_trips_of_replay(shop: &Shop, repair: impl Fn(), applied: impl Fn() -> Vec<String>) -> u64 {
    let (server, sql) = (&shop.scene.server, &shop.scene.sql);
    let proxy = Proxy::new(server.socket_address());
    let mut walpost = shop.walpost.twin();
    walpost
        .set(
            "postgres.url",
            server.url_at("127.0.0.1", proxy.port, &shop.scene.tag),
        )
        .set("dead_letters.retry_after", Vec::<String>::new())
        .environment("WALPOST_DEAD_LETTERS__GUARD__COUNT", "1000");
    let events = (0..500).map(|n| (n.to_string(), format!("k{}", n % 100)));
    let events: Vec<_> = events.collect();
    let sent = events
        .iter()
        .map(|(id, key)| shop.sent(id, key, r#"{"fails": "P0001"}"#));
    block_on(join_all(sent));
    let mut run = walpost.spawn(&["consume"]);
    let wait_for = |expected: &[&str]| {
        let counts = "SELECT status || ' ' || count(*) FROM walpost.consumer_dead_letter GROUP BY status ORDER BY 1";
        until(format_args!("{expected:?}"), 60, || {
            (sql.column(counts) == expected).then_some(())
        });
    };
    wait_for(&["dead 100", "held 400"]);
    repair();
    proxy.delay(2);
    let before = proxy.round_trips();
    sql.run("SELECT walpost.consumer_replay(id) FROM walpost.consumer_dead_letter WHERE status = 'dead'");
    wait_for(&["dead 1", "held 2", "resolved 497"]);
    let trips = proxy.round_trips() - before;
    run.stop(0);
    let mut found: Vec<u32> = applied().iter().map(|id| id.parse().unwrap()).collect();
    let mut expected: Vec<u32> = (0..500).filter(|n| ![242, 342, 442].contains(n)).collect();
    found.sort_by_key(|n| n % 100);
    expected.sort_by_key(|n| n % 100);
    assert_eq!(found, expected);
    trips
}

#[test]
fn held_keys_share_the_transactions_of_a_function_on_every_version() {
    let shop = Shop::new(1);
    let repair = "INSERT INTO mended SELECT n FROM generate_series(0, 499) n WHERE n <> 242";
    let trips = round_trips_of_replay(&shop, || shop.scene.sql.run(repair), || shop.effects());
    assert!(trips <= 100, "{trips} round trips");
}

#[test]
fn held_keys_share_the_transactions_of_handler_http() {
    let (receiver, url) = Receiver::start();
    receiver.set("all", 422);
    receiver.set("242", 422);
    let shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\""));
    let trips = round_trips_of_replay(&shop, || receiver.set("all", 204), || receiver.events());
    assert!(trips <= 700, "{trips} round trips");
}

#[test]
fn a_busy_key_of_handler_http_does_not_read_the_whole_inbox_for_each_event() {
    let (receiver, url) = Receiver::start();
    let shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\""));
    let (name, sql) = (&shop.scene.tag, &shop.scene.sql);
    sql.run(&format!(
        "INSERT INTO walpost.inbox (consumer, event_id, partition, \"offset\", record_at)
         SELECT '{name}', gen_random_uuid(), 0, 0, now() FROM generate_series(1, 5000);
         ANALYZE walpost.inbox"
    ));
    let ids: Vec<_> = (0..200).map(|n| n.to_string()).collect();
    block_on(join_all(ids.iter().map(|id| shop.sent(id, "busy", "{}"))));
    let mut run = shop.consume();
    until("all are applied", 60, || {
        (receiver.events().len() >= 200).then_some(())
    });
    run.stop(0);
    let counted = |column: &str| {
        sql.number(&format!(
            "SELECT {column} FROM pg_stat_user_tables WHERE relid = 'walpost.inbox'::regclass"
        ))
    };
    until("the server has counted the lookups", 60, || {
        (counted("seq_scan + idx_scan") >= 200).then_some(())
    });
    let read = counted("seq_tup_read");
    assert!(read < 20 * 5000, "{read} rows read");
}

#[test]
fn a_busy_key_costs_few_round_trips_and_rows_after_the_inbox_has_grown_on_every_version() {
    let (receiver, url) = Receiver::start();
    let mut shop = Shop::with(1, &format!("handler = \"http\"\nurl = \"{url}\"\n{HOLD}"));
    let (name, sql) = (&shop.scene.tag, &shop.scene.sql);
    let proxy = Proxy::new(shop.scene.server.socket_address());
    let url = shop.scene.server.url_at("127.0.0.1", proxy.port, name);
    shop.walpost.set("postgres.url", url);
    sql.run("ALTER TABLE walpost.inbox SET (autovacuum_enabled = off); ANALYZE walpost.inbox");
    let apply = |first: usize, last: usize| {
        let events = (first..=last).map(|n| (n.to_string(), format!(r#"{{"v": {n}}}"#)));
        let events: Vec<_> = events.collect();
        block_on(join_all(
            events.iter().map(|(id, body)| shop.sent(id, "busy", body)),
        ));
        until("all are applied", 60, || {
            (receiver.events().len() == last).then_some(())
        });
    };
    let mut run = shop.consume();
    apply(1, 3);
    sql.run(&format!(
        "INSERT INTO walpost.inbox (consumer, event_id, partition, \"offset\", record_at)
         SELECT '{name}', gen_random_uuid(), 0, 0, now() FROM generate_series(1, 5000)"
    ));
    proxy.delay(2);
    let before = proxy.round_trips();
    apply(4, 103);
    let trips = proxy.round_trips() - before;
    run.stop(0);
    assert!(trips <= 350, "{trips} round trips");
    let read = until("the server has counted the lookups", 60, || {
        sql.value(
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables
            WHERE relid = 'walpost.inbox'::regclass AND n_tup_ins = 5103",
        )
    });
    assert!(read.parse::<u64>().unwrap() < 5 * 5000, "{read} rows read");
}
