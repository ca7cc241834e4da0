//! The sink alone, with producers that take everything. The dispatcher's tests add rows and brokers.

use std::cell::{Cell, RefCell};

use super::{
    renewal::SETTINGS_INTERVAL, topic::status::FORGET_AFTER, topic_settings::TopicSettings, *,
};
use crate::core::{
    ledger::Seq,
    record::headers::Headers,
    sink::{FailedAttempt, LaneState},
    tests as fixture,
};

mod cooling;
mod recreation;
mod succession;

struct Willing;

thread_local! {
    /// The number and the partition of each record that the producers of this test took.
    static TAKEN: RefCell<Vec<(u64, i32)>> = RefCell::default();
    static REFUSAL: Cell<Option<Code>> = Cell::default();
}

impl Enqueue for Willing {
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        REFUSAL.take().map_or(Ok(()), Err)?;
        assert_eq!(record.topic, "a");
        TAKEN.with_borrow_mut(|taken| taken.push((seq.0, record.partition.unwrap())));
        Ok(())
    }

    fn purge_queue(&self) {}

    fn max_record_size(&self) -> usize {
        usize::MAX
    }
}

/// One row waits in each of these lanes.
#[derive(Default)]
struct Waiting(Vec<LaneId>);

impl Backlog for Waiting {
    fn name(&self, _: Seq, _: i32) -> Option<crate::core::receipt::Run> {
        None
    }

    fn read_to(&self) -> crate::core::wal::position::Lsn {
        Default::default()
    }

    fn open_rows(&self) -> usize {
        self.0.len()
    }

    fn waiting(&self, lane: LaneId) -> usize {
        usize::from(self.0.contains(&lane))
    }

    fn is_needed(&self, lane: LaneId) -> bool {
        self.0.contains(&lane)
    }
}

const A: LaneId = LaneId::new(0);
const B: LaneId = LaneId::new(1);

struct Run {
    sink: KafkaSink<Willing>,
    now: Now,
    waiting: Waiting,
    reports: Vec<Report>,
    /// The timestamp of the next records, in milliseconds.
    timestamp: i64,
    /// The offset in the last delivery report.
    offset: i64,
}

impl Run {
    fn new() -> Self {
        let now = fixture::now();
        let settings = fixture::kafka("b:1", 1 << 20, 8);
        let mut sink = KafkaSink::new(now, settings, Willing, Willing, 1);
        sink.add_lane(A, "a");
        sink.add_lane(B, "b");
        Run {
            sink,
            now,
            waiting: Waiting::default(),
            reports: Vec::new(),
            timestamp: 1,
            offset: -1,
        }
    }

    /// Topic A is open, and its settings are known.
    fn open() -> Self {
        let mut run = Run::new();
        run.answer(A, TopicState::Open);
        run.poll();
        run.handle(KafkaEvent::Limits(vec![(A, TopicSettings::unknown())]));
        run
    }

    fn handle(&mut self, event: KafkaEvent<Willing>) {
        self.sink
            .handle(self.now, event, &self.waiting, &mut self.reports);
    }

    fn answer(&mut self, lane: LaneId, state: TopicState) {
        self.handle(KafkaEvent::Topics(vec![(
            lane,
            Some(TopicMetadata::new(state, 1)),
        )]));
    }

    fn poll(&mut self) -> Vec<KafkaCommand<Willing>> {
        let mut commands = Vec::new();
        self.sink
            .poll(self.now, &self.waiting, &mut self.reports, &mut commands);
        commands
    }

    fn pass(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.time += time;
        self.sink.tick(self.now, &self.waiting, &mut self.reports);
    }

    /// Returns the lanes of the next request for metadata, and answers it.
    fn asked(&mut self) -> Vec<LaneId> {
        self.pass(Duration::from_secs(5));
        let Some(KafkaCommand::AskTopics(questions)) = self.poll().pop() else {
            panic!("no topic is asked about");
        };
        self.handle(KafkaEvent::Topics(Vec::new()));
        let mut lanes: Vec<_> = questions.iter().map(|question| question.lane).collect();
        lanes.sort_unstable();
        lanes
    }

    fn resize(&mut self, partitions: usize) {
        let answer = TopicMetadata::new(TopicState::Open, partitions);
        self.handle(KafkaEvent::Topics(vec![(A, Some(answer))]));
    }

    /// Polls, and returns what the producers took since the last call.
    fn taken(&mut self) -> Vec<(u64, i32)> {
        self.poll();
        TAKEN.take()
    }

    fn offer(&mut self, seq: u64) -> Offer {
        self.offer_to(seq, None)
    }

    fn offer_to(&mut self, seq: u64, partition: Option<i32>) -> Offer {
        let mut record = Record {
            topic: "a",
            key: Some(b"k"),
            headers: &mut Headers::default(),
            timestamp: self.timestamp,
            partition,
            payload: None,
        };
        let ticket = Ticket {
            seq: Seq(seq),
            lane: A,
            isolate: false,
            is_redelivery: false,
            giant_payload: None,
        };
        self.sink.offer(self.now, &mut record, ticket)
    }

    fn report(&mut self, seq: u64, outcome: DeliveryOutcome) {
        self.offset += 1;
        self.handle(KafkaEvent::Delivery(DeliveryReport {
            source: ProducerRole::Main,
            seq: Seq(seq),
            partition: 0,
            offset: self.offset,
            outcome,
            waited: Duration::from_secs(1),
        }));
    }

    /// Ends the main producer, and returns the batch size of the next one.
    fn replace_main(&mut self) -> Option<u32> {
        self.sink.cluster.producers.abandon_main();
        let made = self.poll().into_iter().find_map(|command| match command {
            KafkaCommand::MakeProducer { batch_size, .. } => Some(batch_size),
            _ => None,
        });
        self.handle(KafkaEvent::Producer(
            ProducerRole::Main,
            Box::new(Ok(Willing)),
        ));
        made.expect("a new producer")
    }
}

#[test]
fn the_main_producer_is_replaced_only_after_its_last_report() {
    let mut run = Run::open();
    assert_eq!(run.offer(1), Offer::Accepted);
    run.sink.withdraw();
    assert_eq!(run.offer(2), Offer::SinkFull);
    assert!(run.poll().is_empty());
    run.report(1, DeliveryOutcome::Failed(Code::PurgeQueue));
    assert!(matches!(
        run.poll()[..],
        [
            KafkaCommand::EndProducer(..),
            KafkaCommand::MakeProducer { .. }
        ]
    ));
    assert!(run.poll().is_empty() && !run.sink.is_ready());
    run.handle(KafkaEvent::Producer(
        ProducerRole::Main,
        Box::new(Ok(Willing)),
    ));
    assert_eq!(run.reports.pop(), Some(Report::Rewind));
    assert_eq!(run.offer(1), Offer::Accepted);
    assert_eq!(run.sink.take_counters().restarts, 1);
}

#[test]
#[should_panic(expected = "two producers at once")]
fn a_second_main_producer_is_a_bug() {
    Run::new().handle(KafkaEvent::Producer(
        ProducerRole::Main,
        Box::new(Ok(Willing)),
    ));
}

#[test]
fn a_record_that_a_restart_purges_does_not_end_the_producer() {
    let mut run = Run::open();
    assert_eq!(run.offer(1), Offer::Accepted);
    run.sink.restart();
    run.report(1, DeliveryOutcome::Failed(Code::PurgeQueue));
    assert_eq!(run.offer(2), Offer::Accepted);
    run.report(2, DeliveryOutcome::Failed(Code::PurgeQueue));
    assert!(!run.sink.is_ready());
}

/// An event's own failure is counted when it is certain, and a purge is no failure.
#[test]
fn only_a_failure_of_the_cluster_counts_as_an_outage() {
    for (code, expected) in [
        (Code::Other(7), true),
        (Code::Unconfirmed, true),
        (Code::PurgeQueue, false),
        (Code::MessageSizeTooLarge, false),
        (Code::TopicAuthorizationFailed, false),
    ] {
        let mut run = Run::open();
        assert_eq!(run.offer(1), Offer::Accepted);
        run.reports.clear();
        run.report(1, DeliveryOutcome::Failed(code));
        let attempt = FailedAttempt {
            seq: Seq(1),
            code: code.name(),
            is_outage: expected,
            may_have_arrived: expected,
        };
        assert_eq!(run.reports[0], Report::Failed(Box::new(attempt)));
    }
}

/// The topic that refused larger ones may be gone by then.
#[test]
fn batches_that_were_made_smaller_are_as_configured_after_an_hour() {
    let mut run = Run::new();
    assert!(run.sink.renewal.halve_batches(&run.sink.cluster.topics));
    assert_eq!(run.replace_main(), Some(1 << 19));
    run.pass(SETTINGS_INTERVAL);
    assert_eq!(run.replace_main(), None);
}

#[test]
fn settings_are_fetched_again_for_a_new_producer_while_records_go_on() {
    let mut run = Run::open();
    assert!(run.poll().is_empty());
    run.replace_main();
    assert!(matches!(run.poll()[..], [KafkaCommand::AskLimits(_)]));
    assert_eq!(run.offer(1), Offer::Accepted);
}

#[test]
fn settings_are_fetched_again_every_hour() {
    let mut run = Run::open();
    run.pass(SETTINGS_INTERVAL);
    let is_request = |command: &_| matches!(command, KafkaCommand::AskLimits(_));
    assert!(run.poll().iter().any(is_request));
}

#[test]
fn questions_about_a_closed_topic_end_unless_events_wait_for_it() {
    for state in [TopicState::Missing, TopicState::Denied] {
        let mut run = Run::new();
        run.answer(A, state);
        run.answer(B, state);
        assert_eq!(run.asked(), [A, B], "although nothing waits");
        run.waiting.0.push(B);
        run.pass(FORGET_AFTER);
        let forgotten = Report::Lane {
            lane: A,
            state: LaneState::Unknown,
            is_checked: false,
        };
        assert_eq!(run.reports.pop(), Some(forgotten));
        assert_eq!(run.asked(), [B]);
        run.waiting.0.push(A);
        assert_eq!(run.asked(), [A, B]);
    }
}

/// Metadata shows that a broker can be reached, not that it accepts records.
#[test]
fn trouble_with_rows_waiting_ends_with_an_acknowledgement() {
    let mut run = Run::new();
    run.waiting.0.push(A);
    let has_trouble_after = |run: &mut Run, state| {
        run.answer(A, state);
        run.sink.status(run.now).trouble.is_some()
    };
    run.handle(KafkaEvent::Client(ClientReport::Down(
        "all are down".into(),
    )));
    assert!(!has_trouble_after(&mut run, TopicState::Open));
    run.handle(KafkaEvent::Client(ClientReport::Refused("wrong".into())));
    assert!(has_trouble_after(&mut run, TopicState::Open));
    // The rows then wait for the topic, not for the cluster.
    run.sink.cluster.topics[0]
        .status_mut()
        .close(run.now.instant, TopicState::Unasked);
    assert!(!has_trouble_after(&mut run, TopicState::Missing));
}

#[test]
fn a_backlog_is_collected_unless_the_user_has_set_a_linger() {
    for has_linger in [false, true] {
        let mut run = Run::open();
        run.sink.has_linger = has_linger;
        run.sink.set_lag(Duration::from_secs(60));
        run.offer(1);
        assert_eq!(run.taken(), [(1, 0)], "the partition is cold");
        run.report(1, DeliveryOutcome::Delivered);
        run.offer(2);
        assert_eq!(run.taken().len(), usize::from(has_linger));
        run.sink.set_lag(Duration::ZERO);
        run.offer(3);
        assert!(
            run.taken()
                .iter()
                .map(|taken| taken.0)
                .eq(2 + u64::from(has_linger)..4)
        );
        run.offer(4);
        assert_eq!(TAKEN.take(), [(4, 0)], "a lone event waits for no poll");
    }
}

#[test]
fn a_cold_partition_holds_only_its_own_records() {
    let mut run = Run::open();
    run.resize(2);
    for (seq, partition) in [(1, 0), (2, 0), (3, 1)] {
        assert_eq!(run.offer_to(seq, Some(partition)), Offer::Accepted);
    }
    assert_eq!(run.taken(), [(1, 0), (3, 1)]);
    run.report(1, DeliveryOutcome::Delivered);
    run.sink.set_may_send(false);
    assert_eq!(run.taken(), [], "another publisher may have the slot");
    run.sink.set_may_send(true);
    assert_eq!(run.taken(), [(2, 0)]);
}

#[test]
fn no_staged_record_passes_one_that_the_producer_refuses() {
    for (code, expected) in [(Code::QueueFull, 2), (Code::UnknownPartition, 0)] {
        let mut run = Run::open();
        (1..=3).for_each(|seq| drop(run.offer(seq)));
        run.report(1, DeliveryOutcome::Delivered);
        REFUSAL.set(Some(code));
        assert_eq!(run.taken(), [(1, 0)]);
        assert_eq!(run.taken().len(), expected);
        let reports = run.reports.iter();
        let returned = reports.filter(|report| matches!(report, Report::Returned { .. }));
        assert_eq!(returned.count(), 2 - expected);
    }
}

#[test]
fn a_key_moves_to_a_new_partition_only_while_no_record_is_in_flight() {
    let mut run = Run::open();
    let by_key = |count| run.sink.cluster.partitioner.partition(Some(b"k"), count);
    let count = (2..).find(|count| by_key(*count) != Some(0)).unwrap();
    let new = by_key(count).unwrap() as i32;
    run.offer(1);
    run.resize(count);
    assert_eq!(run.offer(2), Offer::LaneBusy);
    run.pass(partitions::STALLED_AFTER);
    assert_eq!(run.offer(2), Offer::Accepted, "with the old number");
    assert_eq!(run.offer_to(3, Some(new)), Offer::LaneBusy, "not refused");
    run.report(1, DeliveryOutcome::Delivered);
    assert_eq!(run.taken(), [(1, 0), (2, 0)]);
    assert_eq!(run.offer(3), Offer::LaneBusy);
    run.report(2, DeliveryOutcome::Delivered);
    assert_eq!(run.offer(3), Offer::Accepted);
    assert_eq!(run.taken(), [(3, new)]);
}

#[test]
fn a_stalled_topic_is_asked_about_while_the_producer_drains() {
    let mut run = Run::open();
    run.offer(1);
    run.sink.withdraw();
    assert_eq!(run.asked(), [A]);
}
