//! What `check`, `status`, the log and the HTTP side report of a consumer.

mod replacing;

use serde_json::Value;

use super::{FUNCTION, Shop};
use crate::{
    harness::{Scene, Walpost, kafka_server::Breakable, proxy::Proxy, until},
    manual::alerts::check_consumer_metrics,
};

/// Why the consumer isn't ready, once the reason has these words.
#[track_caller]
fn wait_reason(shop: &Shop, words: &str) {
    until(format_args!("/ready says {words:?}"), 60, || {
        let (code, text) = shop.walpost.get("/ready")?;
        (code == 503 && text.contains(words)).then_some(())
    });
}

#[test]
fn check_names_the_header_that_has_the_ids() {
    let shop = Shop::with(1, &format!("{FUNCTION}\nevent_id = \"id\""));
    shop.send("1", "a", "{}");
    let words = ["no id in header id", "event_id = \"event_id\""];
    shop.walpost.command(&["check"]).expect(3, &words);
}

#[test]
fn missing_rights_on_group_and_topic_are_named_until_they_are_granted() {
    let mut shop = Shop::new(1);
    shop.walpost.log_in_as_alice();
    let (kafka, topic, group) = (
        &shop.scene.kafka,
        shop.scene.topic("order"),
        &shop.scene.tag,
    );
    let on_group = format!("--operation Read --group '{group}'");
    let on_topic = format!("--operation Read --topic {topic}");
    let check = || shop.walpost.command(&["check"]);
    shop.send("1", "a", "{}");
    kafka.allow_to_see("alice", &topic);
    check().expect(3, &[&on_group, &on_topic]);
    kafka.allow_to_read("alice", &topic);
    let mut run = shop.consume();
    let denied = format!("right Read on group {group}");
    run.wait_says(&denied, 60);
    kafka.allow_to_see_group("alice", group);
    check().expect(3, &[&on_group]);
    wait_reason(&shop, &denied);
    kafka.allow_to_join("alice", group);
    shop.wait_effects(&["1"]);
    shop.walpost.wait_ready();
    check().expect(0, &[]);
    run.stop(0);
}

#[test]
fn a_name_that_another_database_uses_too_is_noticed_with_the_true_lag() {
    let (mut shop, elsewhere) = (Shop::new(2), Shop::new(1));
    shop.walpost
        .set("http.not_ready_after", "5s")
        .set("kafka.properties.heartbeat.interval.ms", "500");
    let mut twin = shop.walpost.twin();
    let scene = &elsewhere.scene;
    twin.set("postgres.url", scene.server.url(&scene.tag));
    let (mut run, mut other) = (shop.consume(), twin.spawn(&["consume"]));
    other.wait_says("taken over", 60);
    let missed = until("each has one partition", 60, || {
        let partitions = shop.walpost.get("/api/status")?.1;
        let status: Value = serde_json::from_str(&partitions).ok()?;
        let [ours] = &status["partitions"].as_array()?[..] else {
            return None;
        };
        Some(1 - ours["partition"].as_i64()? as i32)
    });
    shop.send_to(missed, "1", Some("{}"));
    wait_reason(
        &shop,
        &format!("partition {missed} do not reach this database"),
    );
    let labels = format!("partition=\"{missed}\"");
    let lag = shop.walpost.metric("walpost_consumer_lag_records", &labels);
    assert_eq!(lag, Some(1.0));
    assert_eq!(shop.walpost.metric("walpost_consumer_ready", ""), Some(0.0));
    let checked = shop.walpost.command(&["check"]);
    checked.expect(0, &["has read further", "runs and is not ready"]);
    other.stop(0);
    shop.wait_effects(&["1"]);
    shop.walpost.wait_ready();
    run.stop(0);
}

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

    sql.run("UPDATE walpost.consumer_dead_letter SET first_failed_at = now() - interval '2 hours' WHERE event_id = 'zero'");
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
    check_consumer_metrics(&shop.walpost.get("/metrics").expect("an answer").1);
    until("the backlog has a trend", 20, || {
        (shop.walpost.api_status()["backlog"]["trend"] == "stands").then_some(())
    });
    let status = shop.walpost.command(&["status", "--json"]).json();
    let expected = serde_json::json!([{ "partition": 0, "position": 7, "end": 8, "lag": 1 }]);
    assert_eq!(status["consumers"][0]["partitions"], expected);
    let status = shop.walpost.command(&["status"]);
    status.expect(
        0,
        &[
            "running",
            "has 3 open dead letters",
            "backlog            does not shrink",
            "oldest unapplied   has waited for ",
            "2 pending, 1 held",
        ],
    );
    sql.run("COMMIT");
    until("the dead letters have an age", 60, || {
        metric("oldest_dead_letter_seconds", "").filter(|age| *age >= 7200.0)
    });
    run.stop(0);
}

#[test]
fn failures_of_dead_letters_are_logged_and_a_token_allows_changes_over_http() {
    let mut shop = Shop::new(1);
    let file = shop.walpost.folder.join("token");
    std::fs::write(&file, "secret").expect("write the token");
    shop.walpost
        .set("http.admin_token_file", file.to_str().expect("a path"))
        .set("dead_letters.retry_after", ["1s"]);
    shop.send("first", "a", r#"{"fails": "P0001"}"#);
    shop.send("second", "a", r#"{"fails": "23514"}"#);
    let mut run = shop.consume();
    shop.wait_letters(&["first dead", "second held"]);
    run.wait_says("dead letter 1 failed: SQLSTATE P0001", 60);
    run.wait_says(&format!("--consumer {} show 1", shop.scene.tag), 60);
    assert!(run.says("dead=true"), "{}", run.log());

    let walpost = &shop.walpost;
    let (code, list) = walpost
        .get("/api/dead-letters?status=dead")
        .expect("an answer");
    assert_eq!(code, 200, "{list}");
    let list: Vec<Value> = serde_json::from_str(&list).expect("a list");
    let events: Vec<_> = list.iter().map(|letter| &letter["event_id"]).collect();
    assert_eq!(events, ["first"]);
    let with_payloads = walpost.get("/api/dead-letters?payload=true");
    assert_eq!(with_payloads.expect("an answer").0, 401);
    for (verb, token, expected) in [
        ("ignore", None, 401),
        ("resend", Some("Bearer secret"), 404),
        ("ignore", Some("Bearer secret"), 200),
    ] {
        assert_eq!(shop.letters(), ["first dead", "second held"]);
        let mut headers = vec![("Content-Type", "application/json")];
        headers.extend(token.map(|token| ("Authorization", token)));
        let path = format!("/api/dead-letters/1/{verb}");
        let (code, text) = walpost.post(&path, &headers, r#"{"reason": "sold out"}"#);
        assert_eq!(code, expected, "{verb}: {text}");
    }
    run.wait_says("dead letter 2 failed", 60);
    assert_eq!(shop.letters()[0], "first ignored");
    run.stop(0);
}

/// Lets the proxy fall silent between the broker and an idle consumer.
pub fn assert_silence_is_named(walpost: &Walpost, proxy: &Proxy) {
    let mut run = walpost.spawn(&["consume"]);
    walpost.wait_ready();
    proxy.swallow();
    until("/ready names the silence", 30, || {
        let (code, text) = walpost.get("/ready")?;
        (code == 503 && text.contains("no answer for")).then_some(())
    });
    assert!(!run.says("was killed"), "{}", run.log());
    proxy.forward();
    proxy.reset_swallowed();
    walpost.wait_ready();
    run.stop(0);
}

#[test]
fn an_idle_consumer_names_a_silent_broker() {
    let way = Breakable::take();
    let shop = Shop::on(Scene::behind(&way), 1, "earliest", FUNCTION);
    assert_silence_is_named(&shop.walpost, way.proxy());
}
