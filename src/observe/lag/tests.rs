//! Trends and causes in words, without servers.

use serde_json::json;

use super::*;
use crate::{
    core::session::commit_gate::HeldCommit,
    observe::snapshot::State,
    postgres::slot::facts::tests::{facts, good},
};

/// Returns a publisher whose lag went from 100 MB to `lag` MB within ten seconds.
fn publisher(lag: u64) -> Snapshot {
    let now = Instant::now();
    let mut state = State::default().lock().clone();
    state.role = Role::Publisher;
    state.trouble = None;
    state.slot = Some((facts(), now));
    state.stream = Some(Streaming {
        in_flight_rows: 1,
        ..Streaming::begin(now)
    });
    state.lag_trend.add(now, 100 << 20, 0);
    let later = now + Duration::from_secs(10);
    state.lag_trend.add(later, (20 + lag) << 20, 20 << 20);
    state
}

fn lag(state: &Snapshot) -> Lag {
    Lag::of(state, Duration::from_secs(60))
}

fn stream(state: &mut Snapshot) -> &mut Streaming {
    state.stream.as_mut().expect("a stream")
}

#[test]
fn only_a_lag_that_shrinks_has_a_time() {
    for (size, outlook, cause, seconds) in [
        (
            90,
            "the lag shrinks, done in about 90 s",
            "catching up (ETA 90 s)",
            Some(90),
        ),
        (
            100,
            "the lag does not shrink",
            "a backlog that does not shrink",
            None,
        ),
        (120, "the lag grows", "a backlog that grows", None),
    ] {
        let lag = lag(&publisher(size));
        assert_eq!(lag.outlook().as_deref(), Some(outlook));
        assert_eq!(lag.cause.as_deref(), Some(cause));
        assert_eq!(lag.seconds_left, seconds);
    }
}

#[test]
fn a_blocker_is_named_and_withdraws_the_time() {
    let expect = |words: &str, change: fn(&mut Snapshot)| {
        let mut state = publisher(90);
        change(&mut state);
        let lag = lag(&state);
        assert_eq!((lag.trend, lag.seconds_left), (None, None), "{words}");
        assert!(lag.cause.expect(words).contains(words), "{words}");
    };
    expect("is down", |it| it.sink_error = Some("is down".into()));
    expect("check", |it| it.trouble = Some("slot check: failed".into()));
    expect("leader", |it| stream(it).cause = Some("no leader".into()));
    expect("walpost.slot", |it| stream(it).is_beyond_reserve = true);
    expect("walpost.dead_letter", |it| {
        stream(it).is_storing_oldest = true;
        it.behind.reach(Lsn::new(1), Instant::now() - BEHIND);
        it.behind.progress(Instant::now() - BEHIND);
    });
    expect("3 of about 7", |it| {
        let request = json!([{"outbox": "public.outbox", "reason": "backfill",
            "requested_at": "2026-01-02T03:04:05Z", "rows_sent": 3, "rows_left": 4}]);
        it.slot.as_mut().unwrap().0.backfill = serde_json::from_value(request).unwrap();
    });
}

#[test]
fn a_commit_that_waits_for_the_synchronous_standby_is_named_after_a_second() {
    let held_for = |seconds| {
        let mut state = publisher(100);
        let since = Instant::now() - Duration::from_secs(seconds);
        stream(&mut state).in_flight_rows = 0;
        stream(&mut state).held_commit = Some(HeldCommit { xid: 731, since });
        state
    };
    let mut state = held_for(5);
    let words = "waits for the synchronous standby, which has not confirmed transaction 731";
    assert!(lag(&state).cause.is_some_and(|it| it.contains(words)));
    state.behind.reach(Lsn::new(1), Instant::now());
    let reason = state.not_ready(Duration::ZERO);
    assert!(reason.is_some_and(|it| it.contains(words)));
    assert_eq!(stream(&mut held_for(0)).standby_wait(), None);
}

#[test]
fn an_outage_without_events_holds_nothing() {
    let mut state = publisher(100);
    state.sink_error = Some("is down".into());
    stream(&mut state).in_flight_rows = 0;
    assert_eq!(lag(&state).cause, None);
}

#[test]
fn awaited_and_ignored_standbys_are_named() {
    let mut state = publisher(120);
    stream(&mut state).standbys.waits_for = Some(Awaited::Standby("pg2".into()));
    stream(&mut state).standbys.ignored = vec!["pg3".into()];
    let lag = lag(&state);
    assert_eq!(lag.awaited_standby.as_deref(), Some("pg2"));
    assert!(lag.ignored().any(|text| text.contains("pg3 is ignored")));
    assert!(lag.cause.is_some_and(|cause| cause.contains("pg2")));
}

#[test]
fn the_database_shows_the_standbys_that_lack_wal() {
    let mut facts = good();
    facts["standbys"] = json!({"pg2": "0/1000100", "pg3": "0/1000200"});
    let found = LaggingStandby::all(&serde_json::from_value(facts).unwrap());
    assert_eq!(
        found.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["the standby of physical slot pg2 has flushed the WAL up to 0/1000100, 256 B behind"]
    );
}

#[test]
fn a_standby_publisher_counts_no_events_that_only_wait_for_the_slot() {
    let state = State::default();
    state.set_role(Role::Standby, None);
    let mut facts = facts();
    state.set_facts(facts.clone());
    assert!(state.lock().behind.waits(Instant::now()).is_some());
    facts.state = crate::postgres::slot::facts::tests::state_with(
        serde_json::json!({"noted_lsn": facts.server.wal_lsn}),
    );
    state.set_facts(facts);
    assert_eq!(state.lock().oldest_unpublished(), Some(0.0));
}

#[test]
fn the_lag_is_unknown_while_events_wait_outside_of_the_slot() {
    let age = |change: fn(&mut serde_json::Value)| {
        let mut facts = good();
        change(&mut facts);
        let state = State::default();
        state.set_facts(serde_json::from_value(facts).unwrap());
        state.lock().oldest_unpublished()
    };
    assert!(age(|_| {}).is_some());
    assert_eq!(age(|it| it["slot"] = json!(null)), None);
    let lost = |it: &mut serde_json::Value| {
        it["slot"]["wal_status"] = json!("lost");
        it["slot"]["confirmed_flush_lsn"] = it["server"]["wal_lsn"].clone();
    };
    assert_eq!(age(lost), None);
    let request = |it: &mut serde_json::Value| {
        it["backfill"] = json!([{"outbox": "public.outbox", "reason": "recover",
            "requested_at": "2026-01-02T03:04:05Z", "rows_sent": 0}]);
    };
    assert_eq!(age(request), None);
}
