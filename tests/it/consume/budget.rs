//! More partitions have a backlog than the process reads at a time.

use std::net::TcpListener;

use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};

use super::Shop;
use crate::harness::{block_on, until};

/// The failing partitions alone exceed the turns and the common bytes. Each record exceeds a share.
#[test]
fn paused_partitions_lose_no_event_and_failing_ones_hold_up_no_other() {
    const PARTITIONS: i64 = 80;
    const FAILING: i64 = 60;
    const EVENTS: i64 = 6;
    let shop = Shop::new(PARTITIONS as i32);
    let topic = shop.scene.topic("order");
    let padding = "x".repeat(200_000);
    for number in 0..EVENTS {
        let send = |partition: i64| {
            let name = if partition < FAILING {
                "fails"
            } else {
                "works"
            };
            let payload = format!(r#"{{"{name}": "53100", "padding": "{padding}"}}"#);
            let (key, id) = (partition.to_string(), format!("{partition}-{number}"));
            let headers = OwnedHeaders::new().insert(Header {
                key: "event_id",
                value: Some(&id),
            });
            let record = FutureRecord::to(&topic).partition(partition as i32);
            let sent = shop
                .producer
                .send_result(record.key(&key).payload(&payload).headers(headers));
            sent.map_err(|(error, _)| error).unwrap()
        };
        for sent in Vec::from_iter((0..PARTITIONS).map(send)) {
            block_on(sent).unwrap().unwrap();
        }
    }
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
    sql.run(&format!(
        "INSERT INTO mended SELECT p || '-' || n FROM generate_series(0, {FAILING}) p, generate_series(0, {EVENTS}) n"
    ));
    wait_for(PARTITIONS);
    until("the inbox is measured", 60, || {
        let bytes = shop.walpost.metric("walpost_consumer_inbox_bytes", "");
        bytes.filter(|bytes| *bytes > 0.0)
    });
    shop.walpost
        .command(&["status"])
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
