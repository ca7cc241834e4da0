//! What the tests of the core share: a clock, a Kafka sink and its producer.

use std::{
    cell::RefCell,
    collections::{HashSet, VecDeque},
    rc::Rc,
    time::{Duration, Instant},
};

use super::{
    Now, Settings,
    lane::Lanes,
    ledger::{Ledger, Seq},
    record::mapper::{Mapper, Record},
    rows::Context,
    sink::kafka::{self, Enqueue, ProducerFailure, error_code::Code, partitioner::Partitioner},
};

pub fn now() -> Now {
    Now {
        instant: Instant::now(),
        time: jiff::Timestamp::UNIX_EPOCH,
    }
}

/// With these the dispatcher never gives up on a closed lane because of time.
pub fn timeless(in_flight_rows: usize, in_flight_bytes: u64) -> Settings {
    Settings {
        slot: "s".into(),
        status_interval: Duration::MAX,
        receive_timeout: Duration::MAX,
        server_shutdown_grace: Duration::MAX,
        wait_for_sync_standby: false,
        shutdown_grace: Duration::MAX,
        in_flight_rows,
        in_flight_bytes,
        setup_retry_for: Duration::MAX,
    }
}

pub fn kafka(brokers: &str, batch_size: u32, max_producers: usize) -> kafka::KafkaSinkSettings {
    kafka::KafkaSinkSettings {
        brokers: brokers.into(),
        batch_size,
        max_producers,
        has_linger: false,
        partitioner: Partitioner::named("murmur2_random"),
    }
}

/// A test's model of what lies behind a [`Fake`].
pub trait Brokers {
    /// The records that a producer's queue holds.
    const ROOM: usize;

    fn take(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code>;

    /// Returns the records that were purged from the second producer.
    fn purged(&mut self) -> &mut HashSet<Seq>;
}

/// A producer as librdkafka's: in order, and with `gapless` ended by the first refusal.
pub struct Fake<B> {
    world: Rc<RefCell<B>>,
    pub queue: Rc<RefCell<VecDeque<Seq>>>,
    pub dead: Rc<RefCell<bool>>,
    /// Goes on after a purge, as the producer of records that go alone does.
    pub is_second: bool,
}

impl<B> Fake<B> {
    pub fn new(world: &Rc<RefCell<B>>) -> Self {
        Fake {
            world: world.clone(),
            queue: Rc::default(),
            dead: Rc::default(),
            is_second: false,
        }
    }
}

impl<B> Clone for Fake<B> {
    fn clone(&self) -> Self {
        Fake {
            world: self.world.clone(),
            queue: self.queue.clone(),
            dead: self.dead.clone(),
            is_second: self.is_second,
        }
    }
}

impl<B: Brokers> Enqueue for Fake<B> {
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        if *self.dead.borrow() {
            return Err(Code::FATAL);
        }
        if self.queue.borrow().len() >= B::ROOM {
            return Err(Code::QueueFull);
        }
        self.world.borrow_mut().take(record, seq)?;
        self.queue.borrow_mut().push_back(seq);
        Ok(())
    }

    fn failure(&self) -> Option<ProducerFailure> {
        self.dead.borrow().then(|| ProducerFailure {
            by_record: true,
            is_fenced: false,
            reason: "a record failed".into(),
        })
    }

    fn max_record_size(&self) -> usize {
        1_000_000
    }

    // The model reports what is left after the end one by one, purged or not.
    fn purge_queue(&self) {
        match self.is_second {
            true => self
                .world
                .borrow_mut()
                .purged()
                .extend(self.queue.borrow().iter()),
            false => *self.dead.borrow_mut() = true,
        }
    }
}

/// The parts of the engine that [`Context`] borrows.
pub struct Rows {
    pub now: Now,
    pub ledger: Ledger,
    pub lanes: Lanes,
    pub mapper: Mapper,
}

impl Rows {
    pub fn new(now: Now, most: usize) -> Self {
        Rows {
            now,
            ledger: Ledger::new(most, 1 << 20),
            lanes: Lanes::default(),
            mapper: Mapper::default(),
        }
    }

    pub fn context(&mut self) -> Context<'_> {
        Context {
            now: self.now,
            ledger: &mut self.ledger,
            lanes: &mut self.lanes,
            mapper: &mut self.mapper,
        }
    }
}
