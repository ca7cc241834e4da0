//! The sink's contract for `RabbitMqSink`, with the broker of the histories.

use walpost::core::sink::Report;

use super::*;
use crate::{
    contract::{self, Message, Model, assert_breaks},
    kafka::{self, Harm},
};

/// With `LIES`, a nack reaches the sink as a confirm.
struct Node<const LIES: bool> {
    broker: RabbitMq,
    /// How many arrivals were returned as visible.
    seen: usize,
}

impl<const LIES: bool> Model for Node<LIES> {
    type Sink = RabbitMqSink;

    const DESTINATIONS: &[&str] = &TOPICS;
    const KEYS: &[&str] = &KEYS;

    fn start(now: Now, dice: &mut Dice) -> (Self::Sink, Self) {
        let mut log = Kafka::new();
        log.take_over(0, Vec::new());
        let broker = RabbitMq::new(Rc::new(RefCell::new(log)));
        (sink(now, false, dice.number()), Node { broker, seen: 0 })
    }

    fn add(&mut self, message: Message) {
        self.broker.log.borrow_mut().events.push(kafka::Event {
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

    fn accepted(&mut self, record: &Record<'_>, seq: Seq) {
        self.broker.offered(0, record, seq);
    }

    fn execute(&mut self, command: Command) {
        self.broker.execute(0, command);
    }

    fn advance(&mut self, clock: Duration, dice: &mut Dice) -> Vec<Event> {
        self.broker.log.borrow_mut().clock = clock;
        self.broker.moves(0, dice);
        assert_eq!(self.broker.log.borrow().fault, None);
        let told = |event| match event {
            Event::Outcome(seq, Outcome::Nacked) if LIES => Event::Outcome(seq, Outcome::Confirmed),
            event => event,
        };
        self.broker.events(0, dice).into_iter().map(told).collect()
    }

    fn disturb(&mut self, dice: &mut Dice) {
        let (broker, topic) = (&mut self.broker, dice.below(TOPICS.len()));
        match dice.below(8) {
            0..2 => {
                let closed = [
                    TopicState::Missing,
                    TopicState::Denied,
                    TopicState::Unsupported,
                ];
                broker.log.borrow_mut().topics[topic].state = dice.pick(&closed);
            }
            2 => {
                broker.log.borrow_mut().change_leader(topic, 0);
            }
            3 => broker.disconnect(0, dice.one_in(2), dice),
            4 => broker.lock_out(dice),
            5 => broker.raise_alarm(dice),
            _ => broker.reject(dice),
        }
    }

    fn heal(&mut self) {
        self.broker.heal();
        let mut log = self.broker.log.borrow_mut();
        for topic in &mut log.topics {
            topic.state = TopicState::Open;
            topic.leaders.fill(true);
        }
        log.outage.until = Duration::ZERO;
    }

    fn take_visible(&mut self) -> Vec<usize> {
        let log = self.broker.log.borrow();
        let from = std::mem::replace(&mut self.seen, log.arrivals.len());
        let arrivals = log.arrivals[from..].iter();
        arrivals.map(|arrival| arrival.event).collect()
    }
}

#[test]
fn rabbitmq_keeps_the_contract() {
    contract::check::<Node<false>>();
}

#[test]
fn the_contract_finds_a_nack_that_counts_as_a_confirm() {
    assert_breaks::<Node<true>>("lost", |_: &mut Vec<Report>| {});
}
