//! Which partition a record goes to, what its report settles, and what is asked of the brokers meanwhile.

use super::*;
use crate::core::sink::kafka::{UNCONFIRMED, partition_health::tests::health};

const KEYLESS: usize = KEYS.len() - 1;

impl Run {
    /// One event of the first key has arrived.
    fn warm() -> Self {
        let mut run = Run::new();
        run.shape = shape_of("hold-key").0;
        run.open(0, 0, false);
        run.pump();
        run.answer_topics();
        run.pump();
        // Unknown settings would be fetched again for the rows' old times, and hide the requests that the tests expect.
        run.answer_limit(FIRST, TopicSettings::with_limit(1_000_000));
        run.turns();
        run.main_batch(1, false);
        run
    }
}

#[test]
fn a_success_without_an_offset_is_sent_again_with_all_that_followed_it() {
    let mut run = Run::warm();
    run.open(0, 0, false);
    run.open(0, 0, false);
    run.pump();
    let [first, second] = run.take_batch(None, 9).try_into().unwrap();
    run.settle(ProducerRole::Main, first, UNCONFIRMED);
    run.settle(ProducerRole::Main, second, DeliveryOutcome::Delivered);
    assert_eq!(run.rows.ledger.window().rows(), 2);
    run.finish();
    assert_eq!(run.arrived(), [0, 2, 1, 2]);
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
    let mut is_asked_after = |seconds| {
        run.pass(Duration::from_secs(seconds));
        run.pump();
        run.pending.topics.len() == 1
    };
    assert!(!is_asked_after(200) && is_asked_after(100));
    let moved = |count: &usize| partitioner().partition(Some(b"a"), *count) >= Some(PARTITIONS);
    let count = (PARTITIONS..).find(moved).unwrap();
    for answer in [
        TopicMetadata::new(TopicState::Open, count),
        TopicMetadata::new(TopicState::Denied, 0),
    ] {
        run.answer(FIRST, answer);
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
    run.pass(Duration::from_secs(3));
    run.pump();
    assert_eq!(run.pending.topics.len(), 1);
    let answer = TopicMetadata {
        health: vec![health(1); PARTITIONS],
        ..TopicMetadata::new(TopicState::Open, PARTITIONS)
    };
    run.answer(FIRST, answer);
    run.pump();
    assert_eq!(run.pending.limits, [FIRST]);
    let settings = TopicSettings {
        min_in_sync: Some(2),
        ..TopicSettings::with_limit(1000)
    };
    run.answer_limit(FIRST, settings);
    let stall = run.sink.stall(run.rows.now.instant, FIRST).unwrap();
    let reason = stall.reason.unwrap();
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
    run.answer_limit(FIRST, TopicSettings::with_limit(1));
    run.open(0, 0, true);
    run.pass(Duration::from_secs(5));
    run.pump();
    assert!(run.dead_letters.poison().is_none());
    assert_eq!(run.pending.limits, [FIRST]);
    run.answer_limit(FIRST, TopicSettings::with_limit(2));
    run.pump();
    let text = &run.dead_letters.poison().unwrap().text;
    assert!(
        text.contains("max.message.bytes of 2:")
            && text.ends_with("restart each process of walpost"),
        "{text}"
    );
}
