//! More partitions have a backlog than the process reads at a time.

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
    let inbox = shop.walpost.metric("walpost_consumer_inbox_bytes", "");
    assert!(inbox > Some(0.0), "{inbox:?}");
    shop.walpost
        .command(&["status"])
        .expect(0, &["KiB with its indexes"]);
    run.stop(0);
    let orders = "SELECT DISTINCT string_agg(split_part(event, '-', 2), '' ORDER BY n) FROM effect GROUP BY key";
    assert_eq!(sql.column(orders), ["012345"]);
}
