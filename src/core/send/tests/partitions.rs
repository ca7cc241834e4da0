//! Which partition a record goes to, what its report settles, and what is asked of the brokers meanwhile.

use super::*;
use crate::core::{send::outcomes::UNCONFIRMED, sink::kafka::partition_health::tests::health};

const KEYLESS: usize = KEYS.len() - 1;

impl Run {
    fn turns(&mut self) {
        for _ in 0..4 {
            self.pump();
            self.answer_topics();
        }
    }

    /// One event of the first key has arrived.
    fn warm() -> Self {
        let mut run = Run::new();
        run.shape = shape_of("hold-key").0;
        run.open(0, 0, false);
        run.turns();
        run.main_batch(1, false);
        run
    }
}

fn after(seconds: u64) -> Now {
    let mut now = at_epoch();
    now.instant += Duration::from_secs(seconds);
    now
}

#[test]
fn a_success_without_an_offset_is_sent_again_with_all_that_followed_it() {
    let mut run = Run::warm();
    run.open(0, 0, false);
    run.open(0, 0, false);
    run.pump();
    let [first, second] = run.take_batch(None, 9).try_into().unwrap();
    run.settle(Source::Main, first, UNCONFIRMED);
    run.settle(Source::Main, second, Outcome::Delivered);
    assert_eq!(run.ledger.rows(), 2);
    run.finish();
    let arrived = run.world.borrow().arrived.clone();
    let arrived: Vec<_> = arrived.iter().map(|event| event.number).collect();
    assert_eq!(arrived, [0, 2, 1, 2]);
}

#[test]
fn a_new_producer_has_one_record_without_a_key_in_flight_to_each_partition() {
    let mut run = Run::new();
    (0..5).for_each(|_| run.open(0, KEYLESS, false));
    run.turns();
    let mut partitions: Vec<_> = run.world.borrow().partitions.values().copied().collect();
    partitions.sort_unstable();
    assert_eq!(partitions, [0, 1]);
}

#[test]
fn partitions_are_counted_again_and_an_added_one_gets_one_record_first() {
    let mut run = Run::warm();
    let is_due =
        |run: &Run, seconds| run.sender.topics.to_refresh(after(seconds).instant).count() == 1;
    assert!(!is_due(&run, 200) && is_due(&run, 300));
    let moved = |count: &usize| partitioner().partition(Some(b"a"), *count) >= Some(PARTITIONS);
    let count = (PARTITIONS..).find(moved).unwrap();
    for answer in [
        Answer::new(TopicState::Open, count),
        Answer::new(TopicState::Missing, 0),
    ] {
        run.sender.answered(&mut run.ledger, 0, answer);
    }
    run.open(0, 0, false);
    run.open(0, 0, false);
    run.pump();
    let [sent] = run.take_batch(None, 9).try_into().unwrap();
    let expected = partitioner().partition(Some(b"a"), count);
    assert_eq!(Some(run.world.borrow().partitions[&sent]), expected);
}

#[test]
fn a_stalled_partition_is_asked_about_and_the_answer_is_its_reason() {
    let mut run = Run::warm();
    run.open(0, 0, false);
    run.pump();
    let later = after(3);
    run.sender.pump(&mut run.ledger, later, true);
    assert_eq!(run.sender.topics.to_refresh(later.instant).count(), 1);
    let answer = Answer {
        health: vec![health(1); PARTITIONS],
        ..Answer::new(TopicState::Open, PARTITIONS)
    };
    run.sender.answered(&mut run.ledger, 0, answer);
    assert_eq!(run.sender.topics.take_wanted_limit(), Some(0));
    let settings = TopicSettings {
        min_in_sync: Some(2),
        ..TopicSettings::with_limit(1000)
    };
    run.sender.topics.limited(0, settings, later.instant);
    let reason = run
        .sender
        .topics
        .get(0)
        .stall_reason(later.instant, Duration::ZERO)
        .unwrap();
    assert!(
        reason.contains("of topic t0: 1 of 2 replicas in sync, and the topic needs 2"),
        "{reason}"
    );
}

#[test]
fn a_record_that_is_too_large_is_told_with_the_limit_of_today() {
    let mut run = Run::warm();
    run.shape = shape_of("stop").0;
    run.world.borrow_mut().client_rejects = true;
    run.sender
        .topics
        .limited(0, TopicSettings::with_limit(1), after(0).instant);
    run.open(0, 0, true);
    let later = after(5);
    run.sender.pump(&mut run.ledger, later, true);
    assert!(run.sender.poison().is_none());
    assert_eq!(run.sender.topics.take_wanted_limit(), Some(0));
    run.sender
        .topics
        .limited(0, TopicSettings::with_limit(2), later.instant);
    run.sender.pump(&mut run.ledger, later, true);
    let text = &run.sender.poison().unwrap().text;
    assert!(
        text.contains("max.message.bytes of 2:") && text.ends_with("restart walpost"),
        "{text}"
    );
}
