//! Topics that are deleted and created again while they are open.

use super::*;

fn make_main(run: &mut Run) {
    run.poll();
    let created = Box::new(Ok(Willing));
    run.handle(KafkaEvent::Producer(ProducerRole::Main, created));
}

/// Returns a number of partitions that moves the test's key away from partition 0, and the key's new partition.
fn count_that_moves_the_key(run: &Run) -> (usize, i32) {
    let by_key = |count| run.sink.cluster.partitioner.partition(Some(b"k"), count);
    let count = (2..).find(|count| by_key(*count) != Some(0)).unwrap();
    (count, by_key(count).unwrap() as i32)
}

#[test]
fn the_records_of_a_missing_topic_are_sent_again_by_its_new_number_of_partitions() {
    let mut run = Run::open();
    let (count, partition) = count_that_moves_the_key(&run);
    assert_eq!(run.offer(1), Offer::Accepted);
    assert_eq!(run.taken(), [(1, 0)]);
    run.answer(A, TopicState::Missing);
    assert!(!run.sink.is_working(), "the producer has the old partition");
    run.report(1, DeliveryOutcome::Failed(Code::PurgeQueue));
    make_main(&mut run);
    assert_eq!(run.offer(1), Offer::LaneBusy);
    run.resize(count);
    assert_eq!(run.offer(1), Offer::Accepted);
    assert_eq!(run.taken(), [(1, partition)]);
}

#[test]
fn one_answer_that_lacks_an_idle_topic_neither_closes_it_nor_ends_a_producer() {
    let mut run = Run::open();
    run.answer(A, TopicState::Missing);
    assert!(run.sink.is_working());
    assert_eq!(run.offer(1), Offer::LaneBusy);
    run.waiting.0.push(A);
    assert_eq!(run.asked(), [A]);
    run.answer(A, TopicState::Missing);
    assert!(matches!(
        run.offer(1),
        Offer::LaneChanged(LaneState::Closed(_))
    ));
}

#[test]
fn a_topic_whose_offsets_begin_again_is_asked_about() {
    let mut run = Run::open();
    let is_asked_after = |run: &mut Run, seq| {
        assert_eq!(run.offer(seq), Offer::Accepted);
        run.report(seq, DeliveryOutcome::Delivered);
        run.pass(Duration::from_secs(1));
        let is_question = |command: &_| matches!(command, KafkaCommand::AskTopics(_));
        run.poll().iter().any(is_question)
    };
    assert!(!is_asked_after(&mut run, 1));
    assert!(!is_asked_after(&mut run, 2));
    run.offset = -1;
    assert!(is_asked_after(&mut run, 3));
}
