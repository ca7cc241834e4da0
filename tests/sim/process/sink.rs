//! The real sink of either broker, so that one type of engine serves all histories.

use std::{cell::RefCell, rc::Rc, time::Instant};

use walpost::core::{
    Now,
    record::mapper::Record,
    sink::{
        Backlog, Counters, LaneId, Notice, Offer, Report, Sink, Stall, Status, Ticket,
        kafka::{self, Enqueue, KafkaSink, pool::Pool},
        rabbitmq::{self, RabbitMqSink},
    },
};

use crate::{
    kafka::{Handle, Kafka},
    rabbitmq::RabbitMq,
};

pub enum AnySink {
    Kafka {
        sink: Box<KafkaSink<Pool<Handle>>>,
        broker: Rc<RefCell<Kafka>>,
        process: usize,
    },
    RabbitMq {
        sink: Box<RabbitMqSink>,
        broker: Rc<RefCell<RabbitMq>>,
        process: usize,
    },
}

pub enum AnyEvent {
    Kafka(kafka::KafkaEvent<Pool<Handle>>),
    RabbitMq(rabbitmq::Event),
}

pub enum AnyCommand {
    Kafka(kafka::KafkaCommand<Pool<Handle>>),
    RabbitMq(rabbitmq::Command),
}

macro_rules! either {
    ($self:ident.$method:ident($($argument:expr),*)) => {
        match $self {
            AnySink::Kafka { sink, .. } => sink.$method($($argument),*),
            AnySink::RabbitMq { sink, .. } => sink.$method($($argument),*),
        }
    };
}

impl AnySink {
    /// As `suspend` of the I/O half. That of RabbitMQ has no queue.
    pub fn suspend(&self) {
        if let AnySink::Kafka { sink, .. } = self {
            sink.producers().for_each(Pool::purge_queue);
        }
    }
}

impl Sink for AnySink {
    type Command = AnyCommand;
    type Event = AnyEvent;

    const NAME: &'static str = "broker";

    fn add_lane(&mut self, lane: LaneId, destination: &str) {
        either!(self.add_lane(lane, destination));
    }

    fn is_serial(&self) -> bool {
        matches!(self, AnySink::RabbitMq { sink, .. } if sink.is_serial())
    }

    fn is_ready(&self) -> bool {
        either!(self.is_ready())
    }

    fn is_working(&self) -> bool {
        either!(self.is_working())
    }

    fn take_notice(&mut self) -> Option<Notice> {
        either!(self.take_notice())
    }

    fn is_lane_ready(&self, lane: LaneId) -> bool {
        either!(self.is_lane_ready(lane))
    }

    fn offer(&mut self, now: Now, record: &mut Record<'_>, ticket: Ticket<'_>) -> Offer {
        if let AnySink::Kafka {
            broker, process, ..
        } = self
        {
            broker.borrow_mut().on_offer(*process, record, ticket.seq);
        }
        let offer = either!(self.offer(now, record, ticket));
        if let (
            AnySink::RabbitMq {
                broker, process, ..
            },
            Offer::Accepted,
        ) = (self, &offer)
        {
            broker.borrow_mut().offered(*process, record, ticket.seq);
        }
        offer
    }

    fn handle(
        &mut self,
        now: Now,
        event: AnyEvent,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) {
        match (self, event) {
            (AnySink::Kafka { sink, .. }, AnyEvent::Kafka(event)) => {
                sink.handle(now, event, backlog, reports);
            }
            (AnySink::RabbitMq { sink, .. }, AnyEvent::RabbitMq(event)) => {
                sink.handle(now, event, backlog, reports);
            }
            _ => unreachable!("an event of the other broker"),
        }
    }

    fn set_may_send(&mut self, may_send: bool) {
        either!(self.set_may_send(may_send));
    }

    fn set_lag(&mut self, lag: std::time::Duration) {
        either!(self.set_lag(lag));
    }

    fn poll(
        &mut self,
        now: Now,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
        commands: &mut Vec<AnyCommand>,
    ) {
        match self {
            AnySink::Kafka { sink, .. } => {
                let mut own = Vec::new();
                sink.poll(now, backlog, reports, &mut own);
                commands.extend(own.into_iter().map(AnyCommand::Kafka));
            }
            AnySink::RabbitMq { sink, .. } => {
                let mut own = Vec::new();
                sink.poll(now, backlog, reports, &mut own);
                commands.extend(own.into_iter().map(AnyCommand::RabbitMq));
            }
        }
    }

    fn tick(&mut self, now: Now, backlog: &impl Backlog, reports: &mut Vec<Report>) {
        either!(self.tick(now, backlog, reports));
    }

    fn withdraw(&mut self) {
        either!(self.withdraw());
    }

    fn restart(&mut self) {
        either!(self.restart());
    }

    fn status(&self, now: Now) -> Status<'_> {
        either!(self.status(now))
    }

    fn stall(&self, now: Instant, lane: LaneId) -> Option<Stall> {
        either!(self.stall(now, lane))
    }

    fn locate(&self, lane: LaneId, key: Option<&[u8]>, partition: Option<i32>) -> Option<String> {
        either!(self.locate(lane, key, partition))
    }

    fn take_counters(&mut self) -> Counters {
        either!(self.take_counters())
    }

    fn take_error(&mut self) -> Option<String> {
        either!(self.take_error())
    }
}
