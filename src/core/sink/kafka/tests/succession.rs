//! When a working producer is replaced: for a proved pool, and for a topic that was created again.

use anyhow::anyhow;

use super::*;
use crate::core::sink::kafka::partition_health::tests::health;

impl Run {
    /// Topic B has three partitions, and all of both topics have one leader.
    fn distant() -> Self {
        let mut run = Run::open();
        for (lane, partitions) in [(A, 1), (B, 3)] {
            let mut answer = TopicMetadata::new(TopicState::Open, partitions);
            answer.health = vec![health(2); partitions];
            run.handle(KafkaEvent::Topics(vec![(lane, Some(answer))]));
        }
        run
    }

    /// Lets records wait for two periods, and returns the candidates that are ordered.
    fn be_slow(&mut self) -> Option<CandidateOrder> {
        for _ in 0..2 {
            assert_eq!(self.offer(1), Offer::Accepted);
            self.report(1, DeliveryOutcome::Delivered);
            self.pass(Duration::from_millis(500));
        }
        self.ordered()
    }

    fn ordered(&mut self) -> Option<CandidateOrder> {
        self.poll().into_iter().find_map(|command| match command {
            KafkaCommand::MakeCandidates(order) => Some(order),
            _ => None,
        })
    }

    /// Returns the size of the candidates that are ordered after this time, without any record.
    fn size_ordered_after(&mut self, seconds: u64) -> Option<usize> {
        self.pass(Duration::from_secs(seconds));
        self.ordered().map(|order| order.pool_size)
    }

    /// Proves the ordered candidates, and lets them fail once they have taken over.
    fn promote_and_fail(&mut self) {
        self.prove();
        assert_eq!(self.changes(), ["end", "promote"]);
        self.handle(KafkaEvent::Producer(
            ProducerRole::Main,
            Box::new(Ok(Willing)),
        ));
        self.replace_main();
    }

    /// A single producer has replaced a pool of four.
    fn after_failed_pool() -> Self {
        let mut run = Run::distant();
        assert!(run.be_slow().is_some());
        run.promote_and_fail();
        run
    }

    fn prove(&mut self) {
        self.handle(KafkaEvent::Candidates(Box::new(Ok(Willing))));
    }

    /// Returns the commands of the next poll that concern producers.
    fn changes(&mut self) -> Vec<&'static str> {
        let name = |command| match command {
            KafkaCommand::MakeProducer {
                source: ProducerRole::Main,
                ..
            } => Some("make"),
            KafkaCommand::MakeProducer { .. } => Some("make probe"),
            KafkaCommand::Promote(_) => Some("promote"),
            KafkaCommand::EndProducer(..) => Some("end"),
            _ => None,
        };
        self.poll().into_iter().filter_map(name).collect()
    }

    fn tell_id(&mut self, id: Option<&str>) {
        let mut answer = TopicMetadata::new(TopicState::Open, 1);
        answer.id = id.map(Into::into);
        self.handle(KafkaEvent::Topics(vec![(A, Some(answer))]));
    }
}

#[test]
fn a_larger_pool_begins_after_its_proof_and_the_last_report_and_counts_as_no_restart() {
    let mut run = Run::distant();
    let order = run.be_slow().unwrap();
    assert_eq!(
        (order.pool_size, order.partitions),
        (4, vec![("a".into(), 0)])
    );
    assert_eq!(run.be_slow(), None, "one order at a time");
    assert_eq!(run.offer(3), Offer::Accepted);
    run.prove();
    assert_eq!(run.offer(4), Offer::SinkFull);
    assert!(run.changes().is_empty());
    run.reports.clear();
    run.report(3, DeliveryOutcome::Failed(Code::PurgeQueue));
    assert!(matches!(run.reports[..], [Report::Returned { .. }]));
    assert_eq!(run.changes(), ["end", "promote"]);
    assert_eq!(run.sink.take_counters().restarts, 0);

    run.handle(KafkaEvent::Producer(
        ProducerRole::Main,
        Box::new(Ok(Willing)),
    ));
    assert_eq!(run.be_slow(), None, "it has that size");
}

#[test]
fn a_pool_begins_although_a_partition_stalls_if_its_leader_acknowledges_others() {
    let mut run = Run::distant();
    assert!(run.be_slow().is_some());
    let mut answer = TopicMetadata::new(TopicState::Open, 2);
    answer.health = vec![health(2); 2];
    run.handle(KafkaEvent::Topics(vec![(A, Some(answer))]));
    assert_eq!(run.offer_to(2, Some(1)), Offer::Accepted);
    run.pass(partitions::STALLED_AFTER);
    assert_eq!(run.offer_to(3, Some(0)), Offer::Accepted);
    run.report(3, DeliveryOutcome::Delivered);
    run.prove();
    assert!(!run.sink.is_working(), "the single producer drains");
}

#[test]
fn a_failed_pool_returns_at_once_although_the_single_producer_stalls() {
    let mut run = Run::after_failed_pool();
    assert_eq!(run.size_ordered_after(0), Some(4));
    assert_eq!(run.offer(2), Offer::Accepted);
    assert_eq!(run.size_ordered_after(5), None, "one order at a time");
    run.prove();
    run.report(2, DeliveryOutcome::Delivered);
    assert_eq!(run.changes(), ["end", "promote"]);
}

#[test]
fn a_failed_pool_returns_only_when_each_stalled_partition_has_a_leader() {
    let mut run = Run::after_failed_pool();
    let tell_in_sync = |run: &mut Run, in_sync| {
        let mut answer = TopicMetadata::new(TopicState::Open, 1);
        answer.health = vec![health(in_sync)];
        run.handle(KafkaEvent::Topics(vec![(A, Some(answer))]));
    };
    assert_eq!(run.size_ordered_after(0), Some(4));
    assert_eq!(run.offer(2), Offer::Accepted);
    tell_in_sync(&mut run, 0);
    run.pass(partitions::STALLED_AFTER);
    run.prove();
    assert_eq!(run.changes(), ["end"]);
    assert_eq!(run.size_ordered_after(5), None);
    tell_in_sync(&mut run, 2);
    assert_eq!(run.size_ordered_after(0), Some(4));
}

#[test]
fn a_failed_return_is_tried_again_and_a_success_resets_the_pause() {
    let mut run = Run::after_failed_pool();
    for _ in 0..2 {
        assert_eq!(run.size_ordered_after(0), Some(4));
        run.handle(KafkaEvent::Candidates(Box::new(Err(anyhow!("full")))));
        assert_eq!(run.size_ordered_after(59), None);
        assert_eq!(run.size_ordered_after(1), Some(4));
        run.promote_and_fail();
    }
}

#[test]
fn a_failed_proof_keeps_the_producer_is_no_trouble_and_doubles_the_pause() {
    let mut run = Run::distant();
    assert!(run.be_slow().is_some());
    for pause in [60, 120] {
        run.handle(KafkaEvent::Candidates(Box::new(Err(anyhow!("full")))));
        assert!(run.changes().is_empty() && run.sink.status(run.now).trouble.is_none());
        run.pass(Duration::from_secs(pause - 2));
        assert_eq!(run.be_slow(), None);
        run.pass(Duration::from_secs(1));
        assert!(run.be_slow().is_some());
    }
}

#[test]
fn the_proof_prefers_a_busy_topic_and_leaves_out_one_that_is_gone() {
    let mut run = Run::distant();
    let later = run.now.instant + Duration::from_secs(1);
    let mut topics = ["idle", "busy"].map(Topic::new);
    for topic in &mut topics {
        let mut answer = TopicMetadata::new(TopicState::Open, 1);
        answer.health = vec![health(2)];
        topic.on_metadata(run.now.instant, Some(answer));
    }
    topics[0].on_accepted(run.now.instant, 0, Seq(0));
    topics[1].on_accepted(later, 0, Seq(1));
    assert_eq!(
        candidates::one_of_each_leader(&topics),
        [("busy".into(), 0)]
    );

    assert_eq!(run.be_slow().unwrap().partitions, [("a".into(), 0)]);
    run.handle(KafkaEvent::Candidates(Box::new(Err(anyhow!("unknown")))));
    assert_eq!(run.asked(), [A]);
    run.answer(A, TopicState::Missing);
    let proof = candidates::one_of_each_leader(&run.sink.cluster.topics);
    assert_eq!(proof, [("b".into(), 0)]);
}

#[test]
fn candidates_are_dropped_if_they_no_longer_fit_or_the_drain_could_take_long() {
    let changes: [fn(&mut Run); 5] = [
        |run| assert_eq!(run.replace_main(), None),
        |run| assert!(run.sink.renewal.halve_batches(&run.sink.cluster.topics)),
        |run| run.sink.restart(),
        |run| run.handle(KafkaEvent::Client(ClientReport::Down(String::new()))),
        |run| {
            assert_eq!(run.offer(2), Offer::Accepted);
            run.pass(partitions::STALLED_AFTER);
        },
    ];
    for change in changes {
        let mut run = Run::distant();
        assert!(run.be_slow().is_some());
        change(&mut run);
        run.prove();
        assert_eq!(run.changes(), ["end"]);
        assert!(run.sink.is_ready());
    }
}

#[test]
fn new_credentials_during_the_drain_drop_the_proved_pool() {
    let mut run = Run::distant();
    assert!(run.be_slow().is_some());
    run.prove();
    run.handle(KafkaEvent::Credentials);
    assert_eq!(run.changes(), ["make probe", "end", "end", "make"]);
}

#[test]
fn only_another_id_replaces_both_producers_and_the_settings() {
    let mut run = Run::open();
    for id in [None, Some("old"), None, Some("old")] {
        run.tell_id(id);
        assert!(run.changes().is_empty() && run.sink.is_lane_ready(A));
    }
    run.tell_id(Some("new"));
    assert_eq!(run.changes(), ["make probe", "end", "make"]);
    assert!(!run.sink.is_lane_ready(A));
    run.handle(KafkaEvent::Limits(vec![(A, TopicSettings::unknown())]));
    assert!(run.sink.is_lane_ready(A));
}

#[test]
fn another_id_of_one_topic_has_the_others_asked_about_at_once() {
    let mut run = Run::distant();
    run.tell_id(Some("old"));
    run.tell_id(Some("new"));
    run.pass(Duration::from_secs(2));
    let asked = run.poll().into_iter().find_map(|command| match command {
        KafkaCommand::AskTopics(questions) => Some(questions),
        _ => None,
    });
    let lanes: Vec<_> = asked.iter().flatten().map(|topic| topic.lane).collect();
    assert_eq!(lanes, [B]);
}
