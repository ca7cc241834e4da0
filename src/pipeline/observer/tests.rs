//! What is counted, and what belongs to one stream.

use super::*;
use crate::{
    core::{
        dispatch::tests::{shape_of, tuple},
        ledger::{RowContent, SentDeadLetter},
        record::{row::Origin, shape::Shape},
        wal::position::PgTime,
    },
    observe::status::PublisherPart,
    pipeline::driver::{clock, tests::idle_engine},
};

const LIMIT: Duration = Duration::from_secs(60);

fn observer() -> Observer {
    let fixes: Fixes = Box::new(|_, _| None);
    Observer::new(Arc::default(), Arc::default(), "sink", fixes, LIMIT)
}

fn ledger() -> Ledger {
    Ledger::new(100, 1 << 20)
}

/// Returns the rest of each line of `/metrics` that begins with `name`.
fn samples(observer: &Observer, name: &str) -> Vec<String> {
    let text = observer.metrics.text(&observer.state, "s", LIMIT);
    let samples = text.lines().filter_map(|line| line.strip_prefix(name));
    samples.map(str::to_owned).collect()
}

/// A refused batch fails all its records, and drops those behind it.
#[test]
fn a_failed_attempt_counts_as_a_failure_only_in_an_outage() {
    let mut observer = observer();
    for (code, is_outage) in [("REFUSED", false), ("TIMED_OUT", true)] {
        let attempt = Box::new(FailedAttempt {
            seq: Seq(1),
            code: code.into(),
            is_outage,
            may_have_arrived: is_outage,
        });
        observer.on_outcome(&Lanes::default(), &Outcome::Failed(attempt), clock().time);
    }
    let failures = samples(&observer, "walpost_delivery_failures_total");
    assert_eq!(failures, ["{class=\"passing\",code=\"TIMED_OUT\"} 1"]);
}

#[tokio::test]
async fn a_redelivered_dead_letter_causes_neither_latency_nor_lag() {
    let (mut observer, mut ledger, now) = (observer(), ledger(), clock());
    observer.begin(now);
    let content = RowContent::Tuple {
        shape: shape_of("stop").0,
        tuple: tuple("order", Some("k"), "1").into(),
    };
    let letter = SentDeadLetter {
        id: 1,
        attempts: 0,
        outbox: "s.t".into(),
        event_id: None,
        place: None,
        release: None,
        resend: false,
        alone: true,
    };
    let long_ago = PgTime::new(0);
    ledger.open_dead_letter(Origin::DeadLetter, long_ago, content, letter);
    observer.update_snapshot(&ledger, &idle_engine().status(now), Vec::new(), now.instant);
    assert_eq!(observer.state.lock().oldest_unpublished(), None);
    let delivered = Outcome::Delivered(Delivered {
        committed_at: long_ago,
        sent_bytes: 2,
        lane: None,
        is_row: false,
    });
    observer.on_outcome(&Lanes::default(), &delivered, now.time);
    assert_eq!(samples(&observer, "walpost_published_bytes_total"), [" 2"]);
    let text = observer.metrics.text(&observer.state, "s", LIMIT);
    assert!(text.contains("latency_seconds_count 0"), "{text}");
}

#[tokio::test]
async fn a_row_that_only_waits_for_a_standby_is_not_unpublished() {
    let (mut observer, mut ledger, now) = (observer(), ledger(), clock());
    observer.begin(now);
    let mut age = |ledger: &Ledger| {
        observer.update_snapshot(ledger, &idle_engine().status(now), Vec::new(), now.instant);
        observer.state.lock().oldest_unpublished()
    };
    ledger.begin(Lsn::new(10), PgTime::new(0)).unwrap();
    let row = ledger.open_row(Shape::for_tests(), Box::default()).unwrap();
    ledger.commit(Lsn::new(20)).unwrap();
    assert!(age(&ledger) > Some(60.0));
    ledger.settle_written(row, Lsn::new(500));
    ledger.progress_mut().verify_to(Some(Lsn::new(20)));
    assert!(ledger.progress().waits_for_standby());
    assert_eq!(age(&ledger), None);
}

/// The slot stays before the row that waits, so they come again.
#[test]
fn rows_that_were_published_before_an_older_one_are_repeats_of_the_next_stream() {
    let (observer, mut ledger) = (observer(), ledger());
    ledger.begin(Lsn::new(1), PgTime::new(0)).unwrap();
    let mut open = || ledger.open_row(Shape::for_tests(), Box::default()).unwrap();
    let (_waits, published) = (open(), [open(), open()]);
    for seq in published {
        ledger.settle(seq);
    }
    observer.count_repeats(&ledger);
    assert_eq!(
        samples(&observer, "walpost_duplicates_possible_total"),
        [" 2"]
    );
}

#[tokio::test]
async fn rates_begin_and_end_with_their_stream() {
    let mut observer = observer();
    // This process was a standby for an hour.
    let began = Instant::now() - Duration::from_secs(3600);
    observer.record_rate = Rate::since(began);
    observer.begin(clock());
    observer.record_rate.count(1_000_000);
    let rate = observer.record_rate.per_second();
    // Within the first second there is none yet.
    assert!(rate == 0.0 || rate > 1000.0, "{rate}");
    let state = observer.state.clone();
    let reported = || PublisherPart::of(&state.lock(), LIMIT).events_per_second;
    assert_eq!(reported(), Some(0.0));
    observer.end(&mut idle_engine(), clock());
    assert_eq!(reported(), None);
}

#[tokio::test]
async fn a_standstill_says_whether_later_events_are_published() {
    let (mut observer, now) = (observer(), clock());
    observer.begin(now);
    let state = observer.state.clone();
    let earlier = now.instant - 2 * LIMIT;
    state.lock().behind.reach(Lsn::new(100), earlier);
    state.lock().behind.progress(earlier);
    let says = |start: &str| {
        let text = state.lock().standstill(LIMIT).expect("a standstill");
        assert!(text.starts_with(start), "{text}");
    };
    says("nothing was published for 12");
    let delivered = Outcome::Delivered(Delivered {
        committed_at: PgTime::new(0),
        sent_bytes: 2,
        lane: None,
        is_row: true,
    });
    observer.on_outcome(&Lanes::default(), &delivered, now.time);
    let engine = idle_engine();
    observer.update_snapshot(&ledger(), &engine.status(now), Vec::new(), now.instant);
    says("the oldest event has waited for 12");
    state.lock().stream.as_mut().unwrap().published_at = Some(now.instant - LIMIT);
    says("nothing was published for 6");
}

#[test]
fn the_end_of_a_standstill_does_not_call_dead_letters_published() {
    let logged_at = Instant::now();
    let mut stream = Streaming::begin(logged_at);
    let end = |stream: &Streaming| describe_standstill_end(stream, logged_at);
    assert!(end(&stream).ends_with("no event has been published yet"));
    stream.published_at = Some(logged_at + LIMIT);
    assert_eq!(end(&stream), "events are published again");
    stream.waiting_topics.push(WaitingTopic {
        topic: "gone".into(),
        reason: "it does not exist".into(),
        rows: 1,
        since: Timestamp::now(),
        holds_slot: false,
        fix: None,
    });
    assert!(end(&stream).ends_with("events of topic gone are still not published"));
}
