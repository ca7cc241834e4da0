//! The text of `/metrics`.

use serde_json::json;

use super::*;
use crate::{
    cli::docs::{Page, generated},
    core::{dead_letter::messages::DeadLetterCounts, wal::position::Lsn},
    observe::snapshot::{Role, Streaming, WaitingTopic},
    postgres::slot::facts::tests::{facts, good},
};

fn has_sample(text: &str, name: &str) -> bool {
    let mut samples = text.lines().filter(|line| !line.starts_with('#'));
    samples.any(|line| line.contains(name))
}

#[test]
fn what_is_known_is_told_and_the_rest_left_out() {
    let (metrics, state) = (Metrics::new(), State::default());
    let topic = metrics.topic("a");
    topic.inc();
    metrics.topic("a").inc();
    metrics.latency.observe(0.3);
    metrics.restart("stream");
    metrics.delivery_failure("event", "MSG_SIZE_TOO_LARGE");
    metrics.copy_failure("_MESSAGE_TIMED_OUT");
    let text = metrics.text(&state, "s", Duration::from_secs(60));
    for line in [
        "walpost_events_published_total{topic=\"a\"} 2",
        "walpost_published_bytes_total 0",
        "walpost_publish_latency_seconds_count 1",
        "walpost_restarts_total{reason=\"stream\"} 1",
        "walpost_restarts_total{reason=\"producer\"} 0",
        "walpost_delivery_failures_total{class=\"event\",code=\"MSG_SIZE_TOO_LARGE\"} 1",
        "walpost_duplicates_possible_total 0",
        "walpost_dead_letter_copy_failures_total{code=\"_MESSAGE_TIMED_OUT\"} 1",
        "walpost_role{role=\"publisher\"} 0",
        "walpost_ready 0",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
    }
    assert!(
        [
            "received_lsn",
            "slot_",
            "dead_letters",
            "in_flight",
            "oldest"
        ]
        .iter()
        .all(|unknown| !has_sample(&text, unknown)),
        "{text}"
    );

    let mut now = state.lock();
    now.role = Role::Publisher;
    now.slot = Some((facts(), std::time::Instant::now()));
    now.stream = Some(Streaming {
        received: Lsn::new(4096),
        held_keys: 2,
        dead_letters: Some(DeadLetterCounts {
            held: 7,
            ..DeadLetterCounts::default()
        }),
        ..Streaming::begin(std::time::Instant::now())
    });
    drop(now);
    let text = metrics.text(&state, "s", Duration::from_secs(60));
    for line in [
        "walpost_dead_letters{status=\"held\"} 7",
        "walpost_dead_letters{status=\"dead\"} 0",
        "walpost_held_keys 2",
        "walpost_in_flight_rows 0",
        "walpost_oldest_unpublished_seconds 0.0",
        "walpost_role{role=\"publisher\"} 1",
        "walpost_received_lsn_bytes 4096",
        "walpost_slot_confirmed_lag_bytes 256",
        "walpost_slot_retained_wal_bytes 512",
        "walpost_slot_active 1",
        "walpost_slot_wal_status{status=\"reserved\"} 1",
        "walpost_slot_wal_status{status=\"lost\"} 0",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
    }
    assert!(!has_sample(&text, "safe_wal_size"), "{text}");
    for described in [
        "slot_safe_wal_size_bytes gauge",
        "cleanup_rows_total counter",
    ] {
        assert!(text.contains(&format!("# TYPE walpost_{described}\n")));
    }
}

#[test]
fn the_way_to_the_limit_and_rows_of_a_table_are_told_while_there_are_such() {
    let (metrics, state) = (Metrics::new(), State::default());
    let mut facts = good();
    facts["slot"]["safe_wal_size"] = json!(1_000_000);
    facts["server"]["slot_limit"] = json!(2_000_000);
    facts["other_slots"] = json!([{"slot_name": "left", "plugin": "wal2json", "active": false, "restart_lsn": "0/1000100"}]);
    facts["backfill"] = json!([{"outbox": "public.outbox", "reason": "recover", "requested_at": "2026-01-02T03:04:05Z",
        "rows_sent": 3, "rows_left": 4}]);
    let mut now = state.lock();
    let start = std::time::Instant::now();
    for second in 0..=60 {
        let at = start + Duration::from_secs(second);
        now.forecast.add(at, second * 5000, second * 1000);
    }
    now.slot = Some((serde_json::from_value(facts).expect("facts"), start));
    drop(now);
    let text = metrics.text(&state, "s", Duration::from_secs(60));
    for line in [
        "walpost_slot_limit_bytes 2000000",
        "walpost_slot_limit_seconds 1000.0",
        "walpost_wal_rate_bytes_per_second 5000.0",
        "walpost_other_slots_retained_bytes{slot=\"left\"} 256",
        "walpost_backfill_rows_sent 3",
        "walpost_backfill_rows_left 4",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
    }

    // The progress does not hide why there is none.
    let mut now = state.lock();
    (now.role, now.trouble) = (Role::Publisher, None);
    now.stream = Some(Streaming {
        dead_letter_error: Some("the disk is full".into()),
        ..Streaming::begin(start)
    });
    let reason = now.not_ready(Duration::from_secs(60)).expect("a reason");
    assert!(
        reason.ends_with("3 of about 7; the disk is full"),
        "{reason}"
    );
}

/// A metric with labels needs a sample here, or the manual would lack its labels.
#[test]
fn the_manual_lists_every_metric() {
    let (metrics, state) = (Metrics::new(), State::default());
    metrics.topic("a");
    metrics.delivery_failure("event", "code");
    metrics.copy_failure("code");
    metrics.tables().cleans("public.outbox");
    metrics.tables().set_size("public.outbox", Size::default());
    let mut facts = good();
    facts["other_slots"] =
        json!([{"slot_name": "other", "active": false, "restart_lsn": "0/1000100"}]);
    let delayed = json!({"outbox": "a", "table": "b", "overdue_seconds": 0, "failed_rows": 0});
    let start = std::time::Instant::now();
    let mut now = state.lock();
    now.slot = Some((serde_json::from_value(facts).unwrap(), start));
    now.delayed = vec![serde_json::from_value(delayed).unwrap()];
    let marking =
        json!({"outbox": "a", "queued_entries": 0, "overdue_seconds": 0, "stray_rows": 0});
    now.marking = vec![serde_json::from_value(marking).unwrap()];
    now.stream = Some(Streaming {
        dead_letters: Some(DeadLetterCounts::default()),
        waiting_topics: vec![WaitingTopic {
            topic: "a".into(),
            reason: "missing".into(),
            rows: 1,
            since: jiff::Timestamp::now(),
            holds_slot: false,
            fix: None,
        }],
        ..Streaming::begin(start)
    });
    let gauges = gauges::registry(&now, "s", Duration::from_secs(60));
    let table = manual_table(&[&metrics.registry, &gauges]);
    generated::assert_current(Page::Metrics, "src/observe/metrics.rs", &table);
}

#[cfg(target_os = "linux")]
#[test]
fn the_manual_lists_every_metric_of_the_process() {
    let table = manual_table(&[&process::registry(jiff::Timestamp::now())]);
    generated::assert_current(Page::Metrics, "src/observe/metrics/process.rs", &table);
}

fn manual_table(registries: &[&Registry]) -> String {
    let mut text = String::new();
    for registry in registries {
        prometheus_text::encode(&mut text, registry).unwrap();
    }
    generated::metrics_table(&text)
}

#[test]
fn a_clean_up_that_never_succeeds_becomes_overdue_and_a_standby_has_none() {
    let (metrics, state) = (Metrics::new(), State::default());
    let text = || metrics.text(&state, "s", Duration::from_secs(60));
    metrics.tables().cleans("public.outbox");
    assert!(text().contains("walpost_cleanup_rows_total{outbox=\"public.outbox\"} 0"));
    let success = "walpost_cleanup_last_success_timestamp_seconds{";
    assert!(text().contains(success));
    metrics.tables().forget();
    assert!(!text().contains(success));
}

#[cfg(target_os = "linux")]
#[test]
fn the_process_has_the_usual_metrics() {
    let text = Metrics::new().text(&State::default(), "s", Duration::from_secs(60));
    let value = |name: &str| {
        let start = format!("process_{name} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&start));
        let value = value.unwrap_or_else(|| panic!("{start}is not in\n{text}"));
        value.parse::<f64>().unwrap()
    };
    assert!(value("start_time_seconds") >= 0.0 && value("cpu_seconds_total") >= 0.0);
    assert!((1e6..=value("virtual_memory_bytes")).contains(&value("resident_memory_bytes")));
    assert!((1.0..=value("max_fds")).contains(&value("open_fds")));
}

#[test]
fn the_nearer_limit_counts_and_only_an_unread_slot_has_an_idle_timeout() {
    let limit_after = |changes: &[(&str, &str, serde_json::Value)]| {
        let mut facts = good();
        facts["now"] = json!("2026-01-02T04:00:00Z");
        facts["server"]["idle_slot_seconds"] = json!(4000);
        facts["slot"]["active"] = json!(false);
        facts["slot"]["inactive_since"] = json!("2026-01-02T03:00:00Z");
        for (object, field, value) in changes {
            facts[object][field] = value.clone();
        }
        let state = State::default();
        let start = std::time::Instant::now();
        for second in 0..=60 {
            let at = start + Duration::from_secs(second);
            state.lock().forecast.add(at, second, second * 1000);
        }
        state.lock().slot = Some((serde_json::from_value(facts).expect("facts"), start));
        let text = Metrics::new().text(&state, "s", Duration::from_secs(60));
        let mut lines = text.lines();
        let value = lines.find_map(|line| line.strip_prefix("walpost_slot_limit_seconds "));
        value.map(|value| value.parse::<f64>().expect("a number"))
    };
    let headroom = |bytes| ("slot", "safe_wal_size", json!(bytes));
    let timeout = |seconds: Option<u64>| ("server", "idle_slot_seconds", json!(seconds));
    let synced = ("slot", "synced", json!(true));
    assert_eq!(limit_after(&[]), Some(400.0));
    assert_eq!(limit_after(&[headroom(900_000)]), Some(400.0));
    assert_eq!(limit_after(&[headroom(100_000)]), Some(100.0));
    assert_eq!(limit_after(&[timeout(Some(60))]), Some(0.0));
    assert_eq!(limit_after(&[timeout(None)]), None);
    assert_eq!(limit_after(&[("slot", "active", json!(true))]), None);
    assert_eq!(limit_after(&[("slot", "wal_status", json!("lost"))]), None);
    // A promoted standby keeps the flag, and loses the exemption.
    assert_eq!(limit_after(std::slice::from_ref(&synced)), Some(400.0));
    let on_standby = ("server", "in_recovery", json!(true));
    assert_eq!(limit_after(&[synced, on_standby]), None);
}
