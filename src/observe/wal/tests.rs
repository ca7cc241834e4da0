//! Causes in words, without servers.

use serde_json::{Value, json};

use super::*;
use crate::{
    core::wal::position::Lsn,
    observe::snapshot::{Streaming, WaitingTopic},
    postgres::slot::facts::tests::good,
};

/// A publisher at work; the server keeps `retained` MiB for its slot, `lag` of them behind the confirmed position.
fn state(retained: u64, lag: u64, transaction: Value) -> State {
    let mut facts = good();
    let end = Lsn::new(1 << 40);
    let before = |mib: u64| json!(Lsn::new(end.bytes() - (mib << 20)));
    facts["server"]["wal_lsn"] = json!(end);
    facts["slot"]["restart_lsn"] = before(retained);
    facts["slot"]["confirmed_flush_lsn"] = before(lag);
    facts["oldest_transaction"] = transaction;
    let state = State::default();
    state.set_facts(serde_json::from_value(facts).expect("facts"));
    let mut now = state.lock();
    now.sink_name = "kafka";
    (now.role, now.trouble) = (Role::Publisher, None);
    now.stream = Some(Streaming {
        in_flight_rows: 1,
        ..Streaming::begin(Instant::now())
    });
    drop(now);
    state
}

fn cause_of(state: &State) -> Option<String> {
    Wal::of(&state.lock(), Duration::from_secs(60)).cause
}

#[test]
fn a_spill_and_the_reading_of_a_large_transaction_are_named_while_they_last() {
    let state = state(900, 800, Value::Null);
    let check = |spilled_mib: u64, is_at_work| {
        let (mut facts, _) = state.lock().slot.clone().expect("facts");
        facts.spilled_bytes = Some(spilled_mib << 20);
        facts.holder.as_mut().expect("a holder").at_work = is_at_work;
        state.set_facts(facts);
        Wal::of(&state.lock(), Duration::from_secs(60)).large_transaction
    };
    assert_eq!(check(100, true), None, "that may be long ago");
    assert!(check(164, true).is_some_and(|text| text.contains("spilled 64.0 MiB")));
    let mut now = state.lock();
    now.stream = Some(Streaming::begin(Instant::now()));
    let earlier = Instant::now() - Duration::from_secs(3);
    now.behind.reach(Lsn::new(1 << 41), earlier);
    now.behind.pass(Lsn::new(1 << 40), earlier);
    drop(now);
    assert!(check(164, true).is_some_and(|text| text.contains("reads back")));
    assert_eq!(check(164, false), None);
}

#[test]
fn an_old_transaction_of_somebody_else_is_named_and_a_young_one_is_not() {
    let transaction = |since: &str| json!({"xid": "700", "pid": 4711, "application": "psql", "role": "app", "prepared": null, "since": since});
    let old = transaction("2026-01-02T02:00:00Z");
    let expected = "transaction of pid 4711 (psql, app) open since 2026-01-02T02:00:00Z";
    let held = state(900, 1, old.clone());
    held.lock().sink_error = Some("cannot be reached".into());
    assert_eq!(cause_of(&held).as_deref(), Some(expected));
    let stranger = held.lock().without_errors();
    let cause = Wal::of(&stranger, Duration::from_secs(60)).cause;
    assert!(cause.is_some_and(|cause| cause.contains("4711") && !cause.contains("psql")));
    assert_eq!(
        cause_of(&state(900, 1, transaction("2026-01-02T03:04:00Z"))),
        None
    );
    assert_eq!(cause_of(&state(10, 1, old)), None, "less than a file");

    // Its beginning is not ours to see: then since we saw it.
    let hidden = json!({"xid": "700", "pid": 4711, "application": "", "role": "app", "prepared": null, "since": null});
    let held = state(900, 1, hidden);
    assert_eq!(cause_of(&held), None);
    let (mut later, _) = held.lock().slot.clone().expect("facts");
    later.now += jiff::SignedDuration::from_secs(40);
    if let Some(open) = &mut later.oldest_transaction {
        open.seen = None;
    }
    held.set_facts(later);
    let cause = cause_of(&held).expect("a cause");
    assert!(
        cause.ends_with("open since 2026-01-02T03:04:05Z or earlier"),
        "{cause}"
    );
}

#[test]
fn what_keeps_the_position_back_is_named() {
    let held = state(900, 890, Value::Null);
    let later = Instant::now() + Duration::from_secs(10);
    let slot = (1 << 40) - (445 << 20);
    held.lock().lag_trend.add(later, 1 << 40, slot);
    assert!(cause_of(&held).is_some_and(|cause| cause.starts_with("catching up (ETA ")));
    let change = |change: &dyn Fn(&mut Snapshot, &mut Streaming)| {
        let mut now = held.lock();
        let mut stream = now.stream.take().expect("a stream");
        change(&mut now, &mut stream);
        now.stream = Some(stream);
        drop(now);
        cause_of(&held).expect("a cause")
    };
    let warning = "replication slot \"b\" specified in parameter \"synchronized_standby_slots\" does not exist";
    let cause = change(&|_, stream| stream.server_warning = Some(warning.into()));
    assert!(
        cause.starts_with("standby in synchronized_standby_slots: "),
        "{cause}"
    );
    let topic = |holds_slot| WaitingTopic {
        topic: "a".into(),
        reason: "the topic does not exist".into(),
        rows: 1,
        since: jiff::Timestamp::UNIX_EPOCH,
        holds_slot,
        fix: None,
    };
    let cause = change(&|_, stream| stream.waiting_topics = vec![topic(false)]);
    assert!(
        cause.starts_with("standby"),
        "its letters hold no WAL: {cause}"
    );
    let cause = change(&|_, stream| stream.waiting_topics = vec![topic(true)]);
    assert_eq!(cause, "topic a waits: the topic does not exist");
    let cause = change(&|_, stream| stream.dead_letter_error = Some("the disk is full".into()));
    assert_eq!(cause, "letters cannot be written: the disk is full");
    let cause = change(&|now, _| now.sink_error = Some("cannot be reached".into()));
    assert_eq!(cause, "kafka cannot be reached");

    let mut now = held.lock();
    (now.stream, now.trouble) = (None, Some("too many events failed".into()));
    drop(now);
    assert_eq!(
        cause_of(&held).as_deref(),
        Some("publisher stopped: too many events failed")
    );
    held.lock().role = Role::Standby;
    assert_eq!(cause_of(&held), None, "its holder can tell");
}

/// The slot is not active: the publisher sends the rows of the table first.
fn before_the_stream() -> State {
    let held = state(900, 890, Value::Null);
    let (mut facts, _) = held.lock().slot.clone().expect("facts");
    let request = json!([{"outbox": "public.outbox", "reason": "recover", "requested_at": "2026-01-02T03:04:05Z",
        "rows_sent": 3, "rows_left": 4}]);
    facts.backfill = serde_json::from_value(request).expect("a request");
    facts.holder = None;
    held.set_facts(facts);
    held
}

#[test]
fn a_standby_leaves_the_cause_to_a_publisher_of_the_table() {
    let held = before_the_stream();
    held.lock().role = Role::Standby;
    assert_eq!(cause_of(&held), None);
}

#[test]
fn rows_of_the_table_that_stand_still_are_told_beside_the_progress() {
    let held = before_the_stream();
    let reason = |limit| held.lock().not_ready(limit).expect("a reason");
    let (early, late) = (reason(Duration::from_secs(60)), reason(Duration::ZERO));
    assert!(early.contains("3 of about 7"), "{early}");
    assert!(!early.contains("nothing was published"), "{early}");
    assert!(late.starts_with(&early), "{late}");
    assert!(late.contains("nothing was published"), "{late}");
}

#[test]
fn one_line_is_logged_when_danger_begins_and_one_when_it_is_over() {
    let (mut last, start) = (None, Instant::now());
    // For three minutes a forecast that comes and goes.
    let mut changes = Vec::new();
    for second in 0..600 {
        let danger = (second < 180 && second % 20 < 10).then(|| "soon".to_owned());
        let now = start + Duration::from_secs(second);
        changes.extend(change(&mut last, danger, now).map(|change| (second, change)));
    }
    assert_eq!(
        changes,
        [(0, Change::Begins("soon".into())), (229, Change::Ends)]
    );
}

#[test]
fn the_log_gives_a_standstill_the_reason_that_ready_gives() {
    let causes: [fn(&mut Snapshot, &mut Streaming); 4] = [
        |now, _| now.trouble = Some("slot check: too many connections".into()),
        |now, _| now.sink_error = Some("cannot be reached".into()),
        |_, stream| stream.dead_letter_error = Some("the disk is full".into()),
        |_, stream| {
            stream.waiting_topics = vec![WaitingTopic {
                topic: "a".into(),
                reason: "the topic does not exist".into(),
                rows: 1,
                since: jiff::Timestamp::UNIX_EPOCH,
                holds_slot: true,
                fix: None,
            }];
        },
    ];
    for cause in causes {
        let mut now = state(900, 890, Value::Null).lock().clone();
        let mut stream = now.stream.take().expect("a stream");
        stream.waits = Some("event 1 waits for partition 1".into());
        cause(&mut now, &mut stream);
        now.stream = Some(stream);
        let reason = now.not_ready(Duration::ZERO).expect("a reason");
        let logged = now.standstill(Duration::ZERO).expect("a standstill");
        assert!(
            logged.ends_with(&reason) && !logged.contains("partition"),
            "{logged}"
        );
    }
}
