//! Classifies why a process is not ready, for `walpost_not_ready`. The alert rules name their cause by it.

use std::time::Duration;

use super::{Role, STARTING, Snapshot, UNANSWERED};

/// The values of label `reason`. Users' rules match them, so none may be renamed.
pub const NOT_READY_REASONS: [&str; 14] = [
    "starting",
    "standby",
    "paused",
    "two_primaries",
    "postgres",
    "stream",
    "undecodable",
    "kafka",
    "rabbitmq",
    "dead_letter_store",
    "backfill_search",
    "backfill",
    "stalled",
    "topic",
];

/// Returns one of [`NOT_READY_REASONS`], or `None` if the process is ready.
///
/// If several apply, one that stops all events wins. The rules only warn of a backfill and of a
/// topic, so those must not hide an outage.
pub fn not_ready_reason(state: &Snapshot, not_ready_after: Duration) -> Option<&'static str> {
    state.not_ready(not_ready_after)?;
    Some(match state.role {
        _ if state.two_primaries.is_some() => "two_primaries",
        Role::Standby => "standby",
        Role::None => reason_without_role(state),
        Role::Publisher => reason_of_publisher(state, not_ready_after),
    })
}

fn reason_without_role(state: &Snapshot) -> &'static str {
    let has_failed = state.trouble.as_ref().is_some_and(|text| text != STARTING);
    let broker_error = state.sink_unanswered.as_ref();
    if state.is_paused {
        "paused"
    } else if has_failed && state.slot.is_none() {
        "postgres"
    } else if state.stuck.is_some() {
        "undecodable"
    } else if broker_error.is_some_and(|text| text != UNANSWERED) {
        state.sink_name
    } else if has_failed && state.table_progress().is_some() {
        "backfill"
    } else if has_failed {
        "stream"
    } else {
        "starting"
    }
}

fn reason_of_publisher(state: &Snapshot, not_ready_after: Duration) -> &'static str {
    let stream = state.stream.as_ref();
    let topics = stream.map_or(&[][..], |stream| &stream.waiting_topics);
    let is_held_by_topic = topics.iter().any(|topic| topic.holds_slot);
    if state.trouble.is_some() || state.overdue_check().is_some() {
        "postgres"
    } else if state.stuck.is_some() {
        "undecodable"
    } else if state.broker_outage().is_some() {
        state.sink_name
    } else if stream.is_some_and(|stream| stream.dead_letter_error.is_some()) {
        "dead_letter_store"
    } else if state.search.is_some() {
        "backfill_search"
    } else if state.table_progress().is_some() {
        "backfill"
    } else if stream.is_none() {
        "starting"
    } else if !is_held_by_topic && state.standstill(not_ready_after).is_some() {
        "stalled"
    } else {
        "topic"
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use serde_json::json;

    use super::*;
    use crate::{
        cli::docs::Page,
        core::wal::position::Lsn,
        observe::snapshot::{State, Streaming, WaitingTopic},
        postgres::slot::facts::tests::{facts, good},
    };

    type Change = fn(&mut Snapshot);

    fn reason_after(changes: &[Change]) -> Option<&'static str> {
        let mut state = State::default().lock().clone();
        state.role = Role::Publisher;
        state.trouble = None;
        state.sink_name = "kafka";
        state.slot = Some((facts(), Instant::now()));
        state.stream = Some(Streaming::begin(Instant::now()));
        changes.iter().for_each(|change| change(&mut state));
        not_ready_reason(&state, Duration::from_secs(1))
    }

    fn attempt_fails(state: &mut Snapshot) {
        state.role = Role::None;
        state.stream = None;
        state.trouble = Some("an error".into());
    }

    fn check_fails(state: &mut Snapshot) {
        state.slot = None;
        state.trouble = Some("an error".into());
    }

    fn broker_is_silent(state: &mut Snapshot) {
        state.sink_unanswered = Some("no answer for 15 s".into());
    }

    fn topic_is_missing(state: &mut Snapshot) {
        state.stream.as_mut().unwrap().waiting_topics = vec![WaitingTopic {
            topic: "gone".into(),
            reason: "it does not exist".into(),
            rows: 1,
            since: jiff::Timestamp::now(),
            holds_slot: false,
            fix: None,
        }];
    }

    fn topic_holds_slot(state: &mut Snapshot) {
        topic_is_missing(state);
        state.stream.as_mut().unwrap().waiting_topics[0].holds_slot = true;
    }

    fn slot_stands(state: &mut Snapshot) {
        let earlier = Instant::now() - Duration::from_secs(2);
        state.behind.reach(Lsn::new(1 << 41), earlier);
        state.behind.progress(earlier);
    }

    fn backfill_runs(state: &mut Snapshot) {
        let mut facts = good();
        facts["backfill"] = json!([{"outbox": "public.outbox", "reason": "recover", "requested_at": "2026-01-02T03:04:05Z", "rows_sent": 3}]);
        state.slot = Some((serde_json::from_value(facts).unwrap(), Instant::now()));
    }

    #[test]
    fn a_reason_that_stops_all_events_wins() {
        assert_eq!(reason_after(&[]), None);
        let cases: [(&[Change], &str); 19] = [
            (&[|it| *it = State::default().lock().clone()], "starting"),
            (&[|it| it.role = Role::Standby, broker_is_silent], "standby"),
            (&[attempt_fails, |it| it.is_paused = true], "paused"),
            (&[attempt_fails, check_fails, broker_is_silent], "postgres"),
            (&[attempt_fails, broker_is_silent], "kafka"),
            (&[attempt_fails], "stream"),
            (
                &[backfill_runs, |it| {
                    it.two_primaries = Some("a and b".into())
                }],
                "two_primaries",
            ),
            (&[attempt_fails, backfill_runs], "backfill"),
            (&[check_fails, topic_is_missing], "postgres"),
            (
                &[|it| it.stuck = Some((Lsn::ZERO, "stuck".into()))],
                "undecodable",
            ),
            (&[topic_is_missing, broker_is_silent], "kafka"),
            (&[backfill_runs, broker_is_silent], "kafka"),
            (
                &[broker_is_silent, |it| it.sink_name = "rabbitmq"],
                "rabbitmq",
            ),
            (
                &[topic_is_missing, |it| {
                    it.stream.as_mut().unwrap().dead_letter_error = Some("full".into());
                }],
                "dead_letter_store",
            ),
            (
                &[backfill_runs, |it| it.search = Some("half".into())],
                "backfill_search",
            ),
            (&[backfill_runs, topic_is_missing], "backfill"),
            (&[topic_is_missing, slot_stands], "stalled"),
            (&[topic_holds_slot, slot_stands], "topic"),
            (&[topic_is_missing], "topic"),
        ];
        for (changes, reason) in cases {
            assert_eq!(reason_after(changes), Some(reason));
            assert!(NOT_READY_REASONS.contains(&reason), "{reason}");
        }
    }

    #[test]
    fn the_manual_explains_each_reason() {
        let manual = Page::Metrics.section("Why a process is not ready");
        for reason in NOT_READY_REASONS {
            assert!(manual.contains(&format!("`{reason}`")), "{reason}");
        }
    }
}
