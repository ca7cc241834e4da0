//! What `check`, `status` and `/metrics` report of a consumer.

use super::Shop;
use crate::harness::until;

#[test]
fn check_warns_of_compaction_and_of_the_brokers_times() {
    let shop = Shop::new(1);
    let settings = [
        ("cleanup.policy", "compact"),
        ("message.timestamp.type", "LogAppendTime"),
    ];
    let topic = shop.scene.topic("order");
    shop.scene.kafka.configure(&topic, &settings);
    let checked = until("the broker has the settings", 20, || {
        Some(shop.walpost.command(&["check"])).filter(|it| it.out.contains("is compacted"))
    });
    checked.expect(0, &["has the broker's times"]);
}

#[test]
fn odd_events_fail_alone_and_status_and_metrics_count_them_on_every_version() {
    let shop = Shop::new(1);
    let sql = &shop.scene.sql;
    sql.run(
        "ALTER TABLE effect ADD payload jsonb UNIQUE DEFERRABLE INITIALLY DEFERRED;
        CREATE OR REPLACE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO effect (event, payload) VALUES ((e).id, (e).payload); END'",
    );
    shop.send("first", "a", "1");
    shop.send("first", "a", "1");
    shop.send("deferred", "b", "1");
    shop.send("held", "b", "2");
    shop.send("zero", "c", r#""\u0000""#);
    shop.send_to(0, "tombstone", None);
    shop.send("null", "d", "null");
    let mut run = shop.consume();
    shop.wait_effects(&["first", "tombstone", "null"]);
    let empty = sql.column("SELECT event FROM effect WHERE payload IS NULL");
    assert_eq!(empty, ["tombstone"]);
    let letters =
        "SELECT concat_ws(' ', event_id, error_code) FROM walpost.consumer_dead_letter ORDER BY id";
    assert_eq!(
        sql.column(letters),
        ["deferred 23505", "held", "zero 22P05"]
    );

    sql.run("BEGIN; LOCK effect");
    shop.send("waits", "a", "3");
    let metric = |name: &str, labels: &str| {
        let name = format!("walpost_consumer_{name}");
        shop.walpost.metric(&name, labels)
    };
    for (name, labels, value) in [
        ("events_total", "applied", 3.0),
        ("events_total", "duplicate", 1.0),
        ("events_total", "held", 1.0),
        ("events_total", "dead_letter", 2.0),
        ("lag_records", "partition=\"0\"", 1.0),
    ] {
        until(format_args!("{name} {labels} is {value}"), 20, || {
            (metric(name, labels) == Some(value)).then_some(())
        });
    }
    until("the event that waits has an age", 20, || {
        metric("oldest_unapplied_seconds", "").filter(|age| *age >= 1.0)
    });
    let status = shop.walpost.command(&["status", "--json"]).json();
    let expected = serde_json::json!([{ "partition": 0, "position": 7, "end": 8, "lag": 1 }]);
    assert_eq!(status["consumers"][0]["partitions"], expected);
    let status = shop.walpost.command(&["status"]);
    status.expect(0, &["running", "2 pending, 0 replaying, 1 held"]);
    sql.run("COMMIT");
    run.stop(0);
}
