//! More partitions have a backlog than the process reads at a time.

use std::{net::TcpListener, ops::Range};

use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};

use super::{FUNCTION, Shop, producer};
use crate::harness::{Scene, block_on, kafka_server::Breakable, until};

/// Sends the events `PARTITION-NUMBER` of about `bytes` each. `field` is `fails` for those that fail until they are mended.
fn fill(shop: &Shop, partitions: Range<i64>, events: i64, bytes: usize, field: &str) {
    let topic = shop.scene.topic("order");
    let payload = format!(
        r#"{{"{field}": "53100", "padding": "{}"}}"#,
        "x".repeat(bytes)
    );
    for number in 0..events {
        let send = |partition: i64| {
            let key = partition.to_string();
            let id = format!("{partition}-{number}");
            let headers = OwnedHeaders::new().insert(Header {
                key: "event_id",
                value: Some(&id),
            });
            let record = FutureRecord::to(&topic).partition(partition as i32);
            let record = record.key(&key).payload(&payload).headers(headers);
            let sent = shop.producer.send_result(record);
            sent.map_err(|(error, _)| error).unwrap()
        };
        for sent in Vec::from_iter(partitions.clone().map(send)) {
            block_on(sent).unwrap().unwrap();
        }
    }
}

fn mend(shop: &Shop, partitions: i64, events: i64) {
    shop.scene.sql.run(&format!(
        "INSERT INTO mended SELECT p || '-' || n FROM generate_series(0, {partitions}) p, generate_series(0, {events}) n"
    ));
}

/// Each partition gets room for one more record three times a second. A fetch for each would bring the topic many times.
#[test]
fn a_slow_backlog_is_fetched_about_once() {
    const PARTITIONS: i64 = 32;
    const EVENTS: i64 = 50;
    const BYTES: usize = 20_000;
    let way = Breakable::take();
    let keys = format!("{FUNCTION}\nrate_limit = 100\nbatch_rows = 1");
    let shop = Shop::on(Scene::behind(&way), PARTITIONS as i32, "earliest", &keys);
    fill(&shop, 0..PARTITIONS, EVENTS, BYTES, "works");
    let before = way.proxy().answered_bytes();
    let mut run = shop.consume();
    until("two fifths are applied", 120, || {
        (shop.scene.sql.number("SELECT count(*) FROM effect") >= PARTITIONS * EVENTS * 2 / 5)
            .then_some(())
    });
    run.stop(0);
    let fetched = way.proxy().answered_bytes() - before;
    let topic = (PARTITIONS * EVENTS) as u64 * BYTES as u64;
    assert!(
        (topic / 3..2 * topic).contains(&fetched),
        "{fetched} bytes of {topic}"
    );
}

/// The added partitions are more than the turns, and each has more than its worker takes.
#[test]
fn added_partitions_that_wait_leave_the_older_ones_their_turns() {
    const OLD: i64 = 24;
    const EVENTS: i64 = 6;
    let mut shop = Shop::new(OLD as i32);
    let mut run = shop.consume();
    run.wait_says("first start", 60);
    run.stop(0);
    fill(&shop, 0..OLD, EVENTS, 200_000, "fails");
    shop.scene
        .kafka
        .grow(&shop.scene.topic("order"), 2 * OLD as usize);
    // An older producer would refuse the new partitions.
    shop.producer = producer(&shop.scene);
    fill(&shop, OLD..2 * OLD, EVENTS, 200_000, "works");
    let mut run = shop.consume();
    for partition in OLD..2 * OLD {
        run.wait_says(&format!("partition {partition} was added"), 120);
    }
    mend(&shop, OLD, EVENTS);
    let sql = &shop.scene.sql;
    until("all events are applied", 180, || {
        (sql.number("SELECT count(*) FROM effect") == 2 * OLD * EVENTS).then_some(())
    });
    run.stop(0);
    let last_old = sql.number(&format!("SELECT max(n) FROM effect WHERE key::int < {OLD}"));
    let first_added = sql.number(&format!(
        "SELECT min(n) FROM effect WHERE key::int >= {OLD}"
    ));
    assert!(last_old < first_added, "{last_old} after {first_added}");
}

/// The failing partitions alone exceed the turns and the bytes for backlogs. Each record exceeds a share.
#[test]
fn paused_partitions_lose_no_event_and_failing_ones_hold_up_no_other() {
    const PARTITIONS: i64 = 80;
    const FAILING: i64 = 60;
    const EVENTS: i64 = 6;
    let shop = Shop::new(PARTITIONS as i32);
    fill(&shop, 0..FAILING, EVENTS, 200_000, "fails");
    fill(&shop, FAILING..PARTITIONS, EVENTS, 200_000, "works");
    let sql = &shop.scene.sql;
    let wait_for = |partitions: i64| {
        until(
            format_args!("{partitions} partitions are applied"),
            120,
            || (sql.number("SELECT count(*) FROM effect") == partitions * EVENTS).then_some(()),
        );
    };
    let mut run = shop.consume();
    wait_for(PARTITIONS - FAILING);
    mend(&shop, FAILING, EVENTS);
    wait_for(PARTITIONS);
    until("the inbox is measured", 60, || {
        let bytes = shop.walpost.metric("walpost_consumer_inbox_bytes", "");
        bytes.filter(|bytes| *bytes > 0.0)
    });
    shop.walpost
        .command(&["status", "--verbose"])
        .expect(0, &["KiB with its indexes"]);
    run.stop(0);
    let orders = "SELECT DISTINCT string_agg(split_part(event, '-', 2), '' ORDER BY n) FROM effect GROUP BY key";
    assert_eq!(sql.column(orders), ["012345"]);
}

/// The partitions would open 256 connections, because the handler never answers.
#[test]
fn handlers_get_half_of_the_hard_limit_of_open_files() {
    let handler = TcpListener::bind("127.0.0.1:0").unwrap();
    handler.set_nonblocking(true).unwrap();
    let address = handler.local_addr().unwrap();
    let keys = format!("handler = 'http'\nurl = 'http://{address}/'\ntimeout = '5m'");
    let shop = Shop::with(16, &keys);
    for key in (0..500).map(|number| number.to_string()) {
        shop.send(&key, &key, "{}");
    }
    let line = "ulimit -Sn 64; ulimit -Hn 256; exec walpost --config walpost.toml consume";
    let run = shop.walpost.spawn_in_shell(line);
    let mut connections = Vec::new();
    let mut count = || {
        connections.extend(handler.incoming().map_while(Result::ok));
        connections.len()
    };
    // Each partition has its first request, and the further ones share three quarters of 128.
    until("112 requests hang", 120, || (count() >= 112).then_some(()));
    assert_eq!(shop.walpost.get("/live").unwrap().0, 200);
    assert_eq!(count(), 112);
    assert!(!run.says("Too many open files"));
}
