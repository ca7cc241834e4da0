//! The sink's contract for `KafkaSink`, with the brokers and producers of the histories.

use walpost::core::{
    Now,
    sink::{
        Fault, Report,
        kafka::{
            self, ClientReport, KafkaCommand, KafkaSink, KafkaSinkSettings,
            topic_settings::TopicSettings,
        },
    },
};

use super::*;
use crate::contract::{self, Message, Model, assert_breaks};

/// Records that a producer's queue takes.
const ROOM: usize = 20;

/// With `FORGETS`, partitions also forget their producers, under which Kafka promises no order.
struct Cluster<const FORGETS: bool> {
    kafka: Rc<RefCell<Kafka>>,
    pending: Vec<KafkaCommand<Pool<Handle>>>,
    /// How many arrivals were returned as visible.
    seen: usize,
}

impl<const FORGETS: bool> Cluster<FORGETS> {
    fn answer(
        &self,
        command: KafkaCommand<Pool<Handle>>,
        dice: &mut Dice,
    ) -> Option<kafka::KafkaEvent<Pool<Handle>>> {
        let is_reachable = self.kafka.borrow().is_reachable();
        Some(match command {
            KafkaCommand::MakeProducer {
                source, batch_size, ..
            } => {
                let made = make(&self.kafka, 0, Order { source, batch_size }, ROOM);
                kafka::KafkaEvent::Producer(source, Box::new(Ok(made)))
            }
            KafkaCommand::MakeCandidates(order) => kafka::KafkaEvent::Candidates(Box::new(
                make_candidates(&self.kafka, 0, &order, ROOM),
            )),
            KafkaCommand::Promote(pool) => {
                kafka::KafkaEvent::Producer(ProducerRole::Main, Box::new(Ok(pool)))
            }
            KafkaCommand::EndProducer(_, producer) => {
                self.kafka.borrow_mut().end(&producer);
                return None;
            }
            KafkaCommand::AskTopics(topics) if topics.is_empty() => {
                kafka::KafkaEvent::Reached(is_reachable)
            }
            KafkaCommand::AskTopics(topics) => {
                let answer = |question: &TopicQuestion| {
                    let answer = self.kafka.borrow().describe(question, dice);
                    (question.lane, is_reachable.then_some(answer))
                };
                kafka::KafkaEvent::Topics(topics.iter().map(answer).collect())
            }
            KafkaCommand::Transaction(step) => unreachable!("{step:?}"),
            KafkaCommand::AskLimits(topics) => {
                let answer = |(lane, name): (_, String)| {
                    let mut settings = TopicSettings::unknown();
                    settings.limit = self.kafka.borrow().limit(&name);
                    (lane, settings)
                };
                kafka::KafkaEvent::Limits(topics.into_iter().map(answer).collect())
            }
        })
    }
}

impl<const FORGETS: bool> Model for Cluster<FORGETS> {
    type Sink = KafkaSink<Pool<Handle>>;

    const DESTINATIONS: &[&str] = &TOPICS;
    const KEYS: &[&str] = &KEYS;

    fn start(now: Now, dice: &mut Dice) -> (Self::Sink, Self) {
        let kafka = Rc::new(RefCell::new(Kafka::new()));
        kafka.borrow_mut().take_over(0, Vec::new());
        let settings = KafkaSinkSettings {
            brokers: "kafka".into(),
            batch_size: USUAL_LIMIT as u32,
            max_producers: 1 + dice.below(3),
            has_linger: false,
            partitioner: kafka.borrow().partitioner,
        };
        let [main, probe] = [ProducerRole::Main, ProducerRole::Probe]
            .map(|of| make(&kafka, 0, Order::first(of), ROOM));
        let model = Cluster {
            kafka,
            pending: Vec::new(),
            seen: 0,
        };
        (
            KafkaSink::new(now, settings, main, probe, dice.number()),
            model,
        )
    }

    fn add(&mut self, message: Message) {
        self.kafka.borrow_mut().events.push(Event {
            topic: message.destination,
            key: message.key,
            harm: if message.is_bad {
                Harm::TooLarge
            } else {
                Harm::None
            },
            has_arrived: false,
            is_ignored: false,
        });
    }

    fn execute(&mut self, command: KafkaCommand<Pool<Handle>>) {
        self.pending.push(command);
    }

    fn advance(
        &mut self,
        clock: Duration,
        dice: &mut Dice,
    ) -> Vec<kafka::KafkaEvent<Pool<Handle>>> {
        self.kafka.borrow_mut().clock = clock;
        let mut events = Vec::new();
        if dice.one_in(2) {
            for command in std::mem::take(&mut self.pending) {
                events.extend(self.answer(command, dice));
            }
        }
        let mut brokers = self.kafka.borrow_mut();
        brokers.moves(0, dice);
        let mut settled = Vec::new();
        let failed = brokers.reports(0, &mut settled).into_iter();
        events.extend(settled.into_iter().map(kafka::KafkaEvent::Delivery));
        let complaints = failed.map(ClientReport::Error).chain(brokers.complaints(0));
        events.extend(complaints.map(kafka::KafkaEvent::Client));
        events.extend(
            brokers
                .has_new_files(0)
                .then_some(kafka::KafkaEvent::Credentials),
        );
        assert_eq!(brokers.fault, None);
        events
    }

    fn disturb(&mut self, dice: &mut Dice) {
        let mut kafka = self.kafka.borrow_mut();
        let topic = dice.below(TOPICS.len());
        if FORGETS {
            (0..3).for_each(|_| kafka.forget_producers(dice));
        }
        match dice.below(9) {
            0 => {
                let closed = [
                    TopicState::Missing,
                    TopicState::Denied,
                    TopicState::Unsupported,
                ];
                kafka.topics[topic].state = dice.pick(&closed);
            }
            1 => {
                kafka.change_leader(topic, dice.below(PARTITIONS));
            }
            2 => kafka.disconnect(0),
            3 => kafka.fail_main(0),
            4 => kafka.lock_out(dice),
            // Each record fits, and a batch of three does not.
            5 => kafka.topics[topic].limit = 2 * kafka.last_size,
            _ => kafka.refuse_once(dice),
        }
    }

    fn heal(&mut self) {
        let mut kafka = self.kafka.borrow_mut();
        for topic in &mut kafka.topics {
            topic.state = TopicState::Open;
            topic.leaders.fill(true);
        }
        kafka.reset_limits();
        kafka.outage.until = Duration::ZERO;
    }

    fn take_visible(&mut self) -> Vec<usize> {
        let kafka = self.kafka.borrow();
        let from = std::mem::replace(&mut self.seen, kafka.arrivals.len());
        let arrivals = kafka.arrivals[from..].iter();
        arrivals.map(|arrival| arrival.event).collect()
    }
}

#[test]
fn kafka_keeps_the_contract() {
    contract::check::<Cluster<false>>();
}

#[test]
fn the_contract_finds_a_missing_report() {
    assert_breaks::<Cluster<false>>("rule 1", |reports| {
        reports.retain(|report| !matches!(report, Report::Durable(Seq(1))));
    });
}

#[test]
fn the_contract_finds_a_refusal_for_the_fault_of_a_batch() {
    assert_breaks::<Cluster<false>>("rule 2", |reports| {
        for report in reports {
            if let Report::Returned {
                seq, isolate: true, ..
            } = *report
            {
                let fault = Box::new(Fault::event("batch", String::new()));
                let partition = None;
                *report = Report::Refused {
                    seq,
                    fault,
                    partition,
                };
            }
        }
    });
}

#[test]
fn the_contract_finds_a_record_that_overtakes_a_refused_one() {
    assert_breaks::<Cluster<true>>("rule 3", |_| {});
}
