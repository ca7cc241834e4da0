//! The sink alone, with producers that take everything. The dispatcher's tests add rows and brokers.

use super::{topic::FORGET_AFTER, *};
use crate::core::{ledger::Seq, record::headers::Headers, sink::LaneState, tests as fixture};

struct Willing;

impl Enqueue for Willing {
    fn enqueue(&mut self, _: &Record<'_>, _: Seq) -> Result<(), Code> {
        Ok(())
    }

    fn purge_queue(&self) {}

    fn largest(&self) -> usize {
        usize::MAX
    }
}

/// One row waits in each of these lanes.
#[derive(Default)]
struct Waiting(Vec<LaneId>);

impl Backlog for Waiting {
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
        }
    }

    /// Topic A is open, and its settings are known.
    fn open() -> Self {
        let mut run = Run::new();
        run.answer(A, TopicState::Open);
        run.poll();
        run.handle(Event::Limits(vec![(A, TopicSettings::unknown())]));
        run
    }

    fn handle(&mut self, event: Event<Willing>) {
        self.sink
            .handle(self.now, event, &self.waiting, &mut self.reports);
    }

    fn answer(&mut self, lane: LaneId, state: TopicState) {
        self.handle(Event::Topics(vec![(lane, Some(Answer::new(state, 1)))]));
    }

    fn poll(&mut self) -> Vec<Command<Willing>> {
        let mut commands = Vec::new();
        self.sink
            .poll(self.now, &self.waiting, &mut self.reports, &mut commands);
        commands
    }

    fn pass(&mut self, time: Duration) {
        self.now.instant += time;
        self.sink.tick(self.now, &self.waiting, &mut self.reports);
    }

    /// Returns the lanes of the next request for metadata, and answers it.
    fn asked(&mut self) -> Vec<LaneId> {
        self.pass(Duration::from_secs(5));
        let Some(Command::AskTopics(questions)) = self.poll().pop() else {
            panic!("no topic is asked about");
        };
        self.handle(Event::Topics(Vec::new()));
        let mut lanes: Vec<_> = questions.iter().map(|question| question.lane).collect();
        lanes.sort_unstable();
        lanes
    }

    fn offer(&mut self, seq: u64) -> Offer {
        let mut record = Record {
            topic: "a",
            key: Some(b"k"),
            headers: &mut Headers::default(),
            timestamp: 1,
            partition: None,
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

    fn report(&mut self, seq: u64, outcome: Outcome) {
        self.handle(Event::Delivery(Settled {
            source: Source::Main,
            seq: Seq(seq),
            partition: 0,
            outcome,
            waited: Duration::from_secs(1),
        }));
    }

    /// Ends the main producer, and returns the batch size of the next one.
    fn replace_main(&mut self) -> Option<u32> {
        self.sink.producers.abandon_main();
        let made = self.poll().into_iter().find_map(|command| match command {
            Command::MakeProducer { batch_size, .. } => Some(batch_size),
            _ => None,
        });
        self.handle(Event::Producer(Source::Main, Box::new(Ok(Willing))));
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
    run.report(1, Outcome::Failed(Code::PurgeQueue));
    assert!(matches!(
        run.poll()[..],
        [Command::EndProducer(..), Command::MakeProducer { .. }]
    ));
    assert!(run.poll().is_empty() && !run.sink.is_ready());
    run.handle(Event::Producer(Source::Main, Box::new(Ok(Willing))));
    assert_eq!(run.reports.pop(), Some(Report::Rewind));
    assert_eq!(run.offer(1), Offer::Accepted);
    assert_eq!(run.sink.take_counters().restarts, 1);
}

#[test]
fn a_larger_pool_begins_after_the_last_report_and_counts_as_no_restart() {
    let mut run = Run::open();
    let answer = Answer::new(TopicState::Open, 3);
    run.handle(Event::Topics(vec![(B, Some(answer))]));
    for seq in [1, 2] {
        assert_eq!(run.offer(seq), Offer::Accepted);
        run.report(seq, Outcome::Delivered);
        if seq == 2 {
            assert_eq!(run.offer(3), Offer::Accepted);
        }
        run.pass(Duration::from_millis(500));
    }
    let made = |run: &mut Run| {
        run.poll().into_iter().find_map(|command| match command {
            Command::MakeProducer { pool_size, .. } => Some(pool_size),
            _ => None,
        })
    };
    assert_eq!((run.offer(4), made(&mut run)), (Offer::SinkFull, None));
    run.reports.clear();
    run.report(3, Outcome::Failed(Code::PurgeQueue));
    assert!(matches!(run.reports[..], [Report::Returned { .. }]));
    assert_eq!(made(&mut run), Some(4));
    assert_eq!(run.sink.take_counters().restarts, 0);
}

#[test]
#[should_panic(expected = "two producers at once")]
fn a_second_main_producer_is_a_bug() {
    Run::new().handle(Event::Producer(Source::Main, Box::new(Ok(Willing))));
}

#[test]
fn a_record_that_a_restart_purges_does_not_end_the_producer() {
    let mut run = Run::open();
    assert_eq!(run.offer(1), Offer::Accepted);
    run.sink.restart();
    run.report(1, Outcome::Failed(Code::PurgeQueue));
    assert_eq!(run.offer(2), Offer::Accepted);
    run.report(2, Outcome::Failed(Code::PurgeQueue));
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
        run.report(1, Outcome::Failed(code));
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
    assert!(run.sink.halve_batches());
    assert_eq!(run.replace_main(), Some(1 << 19));
    run.pass(PRODUCER_REMEMBERED);
    assert_eq!(run.replace_main(), None);
}

#[test]
fn settings_are_fetched_again_for_a_new_producer_while_records_go_on() {
    let mut run = Run::open();
    assert!(run.poll().is_empty());
    run.replace_main();
    assert!(matches!(run.poll()[..], [Command::AskLimits(_)]));
    assert_eq!(run.offer(1), Offer::Accepted);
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
    run.handle(Event::Client(ClientReport::Down("all are down".into())));
    assert!(!has_trouble_after(&mut run, TopicState::Open));
    run.handle(Event::Client(ClientReport::Refused("wrong".into())));
    assert!(has_trouble_after(&mut run, TopicState::Open));
    // The rows then wait for the topic, not for the cluster.
    run.sink.topics[0].close(run.now.instant, TopicState::Unasked);
    assert!(!has_trouble_after(&mut run, TopicState::Missing));
}
