//! What is counted, and what belongs to one stream.

use super::*;
use crate::{
    core::{
        ledger::{Content, DeadLetter, RowState},
        record::{relation::Shape, row::Origin},
        send::{
            lane::Answer,
            outcomes::Outcome,
            tests::{shape_of, tuple},
        },
        wal::position::PgTime,
    },
    observe::status::PublisherPart,
    pipeline::driver::{Driver, clock, tests::idle},
};

fn metrics(observer: &Observer) -> String {
    let limit = Duration::from_secs(60);
    observer.metrics.text(&observer.state, "s", limit)
}

/// A refused batch fails all its records, and drops what is behind it.
#[tokio::test]
async fn only_an_event_that_cannot_be_sent_at_all_counts_as_a_failure() {
    let Driver { core, observer, .. } = &mut idle();
    for code in [Code::MessageSizeTooLarge, Code::PurgeQueue] {
        let settled = Settled {
            source: Source::Main,
            seq: Seq(1),
            partition: 0,
            outcome: Outcome::Failed(code),
        };
        observer.reported(core, settled, &Report::Failed(code), clock());
    }
    core.ledger.begin(Lsn::new(1), PgTime::new(0)).unwrap();
    let row = tuple("not a topic's name", Some("k"), "1").into();
    core.ledger.open_row(shape_of("stop").0, row).unwrap();
    core.sender.pump(&mut core.ledger, clock(), true);
    observer.turn(core, clock());
    let text = metrics(observer);
    let name = "walpost_delivery_failures_total";
    let failures = text.lines().filter_map(|line| line.strip_prefix(name));
    let failures: Vec<_> = failures.collect();
    assert_eq!(failures, ["{class=\"event\",code=\"topic_invalid\"} 1"]);
}

/// How long it was in the table says nothing of how long events wait now.
#[tokio::test]
async fn a_letter_that_is_sent_makes_neither_latency_nor_an_old_event() {
    let Driver { core, observer, .. } = &mut idle();
    observer.begin(core, clock());
    let content = Content::Tuple {
        shape: shape_of("stop").0,
        tuple: tuple("order", Some("k"), "1").into(),
    };
    let letter = DeadLetter {
        id: 1,
        attempts: 0,
        outbox: "s.t".into(),
        event_id: None,
        place: None,
        taken: None,
        resend: false,
        alone: true,
    };
    let (long_ago, state) = (PgTime::new(0), RowState::Suspect);
    let ledger = &mut core.ledger;
    let seq = ledger.open_letter(Origin::DeadLetter, long_ago, content, letter, state);
    let topic = core.sender.topics.number("order");
    let answer = Answer::new(TopicState::Open, 1);
    core.sender.answered(ledger, topic, answer);
    core.sender.pump(ledger, clock(), true);
    observer.turn(core, clock());
    assert_eq!(observer.state.lock().oldest_unpublished(), None);
    let settled = Settled {
        source: Source::Probe,
        seq,
        partition: 0,
        outcome: Outcome::Delivered,
    };
    let report = core.settled(settled);
    assert!(matches!(report, Report::Delivered(_)));
    observer.reported(core, settled, &report, clock());
    let text = metrics(observer);
    assert!(text.contains("latency_seconds_count 0"), "{text}");
}

/// The slot stays before the row that waits, so they come again.
#[tokio::test]
async fn rows_that_were_published_before_an_older_one_are_repeats_of_the_next_stream() {
    let Driver { core, observer, .. } = &mut idle();
    let ledger = &mut core.ledger;
    ledger.begin(Lsn::new(1), PgTime::new(0)).unwrap();
    let mut open = || ledger.open_row(Shape::for_tests(), Box::default()).unwrap();
    let (_waits, published) = (open(), [open(), open()]);
    for seq in published {
        ledger.settle(seq);
    }
    observer.begin(core, clock());
    assert_eq!(observer.metrics.duplicates_possible.get(), 2);
}

#[tokio::test]
async fn rates_begin_and_end_with_their_stream() {
    let Driver { core, observer, .. } = &mut idle();
    // This process was a standby for an hour.
    let began = Instant::now() - Duration::from_secs(3600);
    (observer.rate, observer.confirmed_rate) = (Rate::since(began), Rate::since(began));
    observer.begin(core, clock());
    for rate in [&mut observer.rate, &mut observer.confirmed_rate] {
        rate.count(1_000_000);
        let rate = rate.per_second();
        // Within the first second there is none yet.
        assert!(rate == 0.0 || rate > 1000.0, "{rate}");
    }
    let (state, limit) = (observer.state.clone(), Duration::from_secs(60));
    let told = || PublisherPart::of(&state.lock(), None, limit).events_per_second;
    assert_eq!(told(), Some(0.0));
    observer.end(core);
    assert_eq!(told(), None);
}
