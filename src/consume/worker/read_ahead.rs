//! Moves a partition's records from its source to its applier, and decodes them on the way.
//!
//! Every record enters the worker's memory here, and only while the partition's window and the process's
//! budget have room. Records also come while the worker is busy, so it does all its waiting inside
//! [`ReadAhead::during`]. That collects them as *arrived*, and pauses the source in time.
//!
//! If the schema registry is down, the record that needs it waits here, and no later one is passed on.
//!
//! The *window* counts the records that the applier has and has not settled. A Kafka partition without room
//! is paused, unless it has one of the process's few *turns* to keep records in the Kafka client.

use std::{collections::VecDeque, mem, pin::pin, time::Instant};

use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    budget::BudgetShare,
    fetch::{Demand, FetchControl},
    reader::{PartitionReader, ReadError, ReadResult},
    runtime::ConsumerRuntime,
};
use crate::{
    base::error::Stop,
    consume::{
        core::{Applier, ConsumerRecord, Ownership, ReadWindow},
        status::Component,
    },
    os::shutdown::until,
};

pub struct ReadAhead<'a, R> {
    partition: i32,
    reader: &'a R,
    runtime: &'a ConsumerRuntime,
    /// The sizes of the records that the applier has.
    window: ReadWindow,
    /// How often the applier's first record has failed.
    head_failures: u32,
    /// The records that the applier does not have yet.
    arrived: VecDeque<ConsumerRecord>,
    arrived_bytes: usize,
    /// A record or an error has come since the last [`ReadAhead::fill`].
    has_news: bool,
    /// The offset after the last record that has arrived.
    next_offset: i64,
    /// A fatal error, or an offset out of range. No record is read after it.
    error: Option<ReadError>,
    /// This partition's part of the process's budget.
    share: BudgetShare<'a>,
    /// Holds or awaits the turn, and decides when the source must pause.
    fetch: FetchControl<'a>,
    is_paused: bool,
    /// A record has come since `fetch` was last updated.
    has_read: bool,
}

impl<'a, R: PartitionReader> ReadAhead<'a, R> {
    pub fn new(ownership: Ownership, reader: &'a R, runtime: &'a ConsumerRuntime) -> Self {
        let partition = ownership.partition;
        // Another worker may have got past the record that waited for the registry.
        runtime.status.clear_failure(Component::Registry(partition));
        let budget = &runtime.process.read_budget;
        ReadAhead {
            partition,
            reader,
            runtime,
            window: ReadWindow::default(),
            head_failures: 0,
            arrived: VecDeque::new(),
            arrived_bytes: 0,
            has_news: false,
            next_offset: ownership.position,
            error: None,
            share: budget.add_partition(),
            fetch: FetchControl::new(budget.turns()),
            is_paused: false,
            has_read: false,
        }
    }

    /// Returns the event time of the first record that is not settled.
    pub fn oldest(&self) -> Option<i64> {
        self.window.oldest()
    }

    /// Whether the partition has nothing to apply only because other partitions have the turns.
    pub fn waits_for_turn(&self) -> bool {
        self.is_paused && self.window.bytes() + self.arrived_bytes == 0
    }

    /// Returns an offset before which the applier has got all records. `None`: records still wait here, or
    /// the source reports no such offset.
    pub fn read_position(&self) -> Option<i64> {
        self.arrived
            .is_empty()
            .then(|| self.reader.read_position())?
    }

    /// Returns the next offset if the broker has reported that it no longer has it.
    pub fn missing_offset(&self) -> Option<i64> {
        matches!(self.error, Some(ReadError::OutOfRange)).then_some(self.next_offset)
    }

    /// Passes on the records that have arrived, as far as there is room and they can be decoded.
    pub async fn fill(
        &mut self,
        applier: &mut dyn Applier,
        stop: &CancellationToken,
    ) -> Result<(), Stop> {
        // Remove the records that the applier has settled since the last call.
        self.window.keep(applier.waiting());
        self.head_failures = applier.head_failures();
        self.charge_budget();
        self.read_available();
        let parser = &self.runtime.consumer.parser;
        while let Some(mut record) = self.arrived.pop_front() {
            let size = record.size();
            // Decoding makes a record larger, so that needs room again. Only the window counts (0 more bytes),
            // because the arrived records can leave only through here.
            if parser.is_encoded(&record)
                && !(self.has_room(0) && self.decode(&mut record, stop).await)
            {
                self.arrived.push_front(record);
                break;
            }
            self.arrived_bytes -= size;
            self.pass_on(record, applier);
        }
        // Free the capacity that a burst has left, which the budget does not count.
        self.arrived.shrink_to(16);
        self.has_news = false;
        // An offset out of range stays, for `missing_offset`.
        match self.error.take_if(|it| matches!(it, ReadError::Fatal(_))) {
            Some(ReadError::Fatal(stop)) => Err(stop),
            _ => Ok(()),
        }
    }

    /// Passes on the records that have arrived since [`ReadAhead::fill`]. It stops at an encoded one, because the
    /// caller has a pooled connection and must not wait for the registry.
    pub fn top_up(&mut self, applier: &mut dyn Applier) {
        self.read_available();
        let parser = &self.runtime.consumer.parser;
        while let Some(record) = self.arrived.pop_front() {
            if parser.is_encoded(&record) {
                return self.arrived.push_front(record);
            }
            self.arrived_bytes -= record.size();
            self.pass_on(record, applier);
        }
    }

    fn pass_on(&mut self, record: ConsumerRecord, applier: &mut dyn Applier) {
        self.window.push(&record);
        self.charge_budget();
        applier.push(record);
    }

    /// Reads ahead until `work` has ended.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let may_read = self.control_fetching();
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = self.advance(may_read) => {}
            }
        }
    }

    /// Waits until the next [`ReadAhead::fill`] has something new. Cancel-safe.
    pub async fn wait_for_news(&mut self) {
        while !self.has_news {
            let may_read = self.control_fetching();
            self.advance(may_read).await;
        }
    }

    /// Waits for records, or for a change of turn. Cancel-safe.
    async fn advance(&mut self, may_read: bool) {
        tokio::select! {
            next = self.reader.next(), if may_read => self.accept(next),
            () = self.fetch.changed() => {}
        }
        self.read_available();
    }

    fn read_available(&mut self) {
        while self.may_read()
            && let Some(next) = self.reader.try_next()
        {
            self.accept(next);
        }
    }

    fn accept(&mut self, next: ReadResult) {
        self.has_news = true;
        match next {
            // After a rebalance, Kafka's client may return the last record again.
            Ok(record) if record.offset < self.next_offset => {}
            Ok(record) => {
                self.has_read = true;
                self.next_offset = record.offset + 1;
                self.arrived_bytes += record.size();
                self.arrived.push_back(record);
                self.charge_budget();
            }
            Err(ReadError::Transient) => {}
            Err(error) => self.error = Some(error),
        }
    }

    fn may_read(&self) -> bool {
        self.error.is_none() && self.has_room(self.arrived_bytes)
    }

    /// Whether the window, with `more_bytes` added, is below its own limit and that of the budget.
    fn has_room(&self, more_bytes: usize) -> bool {
        // Each failure of the first record exempts one record from the limits, up to a bound. The results
        // of later records distinguish a bad event from an outage.
        let spare = self.share.spare_records(self.head_failures);
        let bytes = self.window.counted_bytes(spare) + more_bytes;
        bytes < ReadWindow::MOST_BYTES && self.share.allows(bytes, self.fetch.has_turn())
    }

    fn charge_budget(&mut self) {
        self.share
            .set_used(self.window.bytes() + self.arrived_bytes);
    }

    /// Pauses or resumes the source. Returns whether the caller must keep reading it. With room it must, because the
    /// source may be fetching without a turn, and its records would pile up in the Kafka client.
    fn control_fetching(&mut self) -> bool {
        let may_read = self.may_read();
        if !R::IS_PAUSABLE {
            return may_read;
        }
        // Without room, the cause decides how long the partition keeps a turn. `Full` (its own window) keeps it
        // while records come, `OverBudget` (the process's budget) for the whole time, and `Blocked` not at all.
        let demand = match self.head_failures {
            _ if may_read => Demand::Room,
            0 if self.share.has_common_bytes() => Demand::Full,
            0 => Demand::OverBudget,
            _ => Demand::Blocked,
        };
        let has_read = mem::take(&mut self.has_read);
        self.fetch.update(demand, has_read, Instant::now());
        if self.is_paused != self.fetch.must_pause() {
            self.is_paused = !self.is_paused;
            if let Err(stop) = self.reader.set_paused(self.is_paused) {
                self.accept(Err(ReadError::Fatal(stop)));
            }
        }
        // A paused source returns no record, but frees those that it has fetched only when it is read.
        may_read || self.is_paused
    }

    /// Returns `false` if the registry is down, or the stop came first.
    async fn decode(&mut self, record: &mut ConsumerRecord, stop: &CancellationToken) -> bool {
        let ConsumerRuntime {
            consumer, status, ..
        } = self.runtime;
        let registry = Component::Registry(self.partition);
        match self
            .during(until(stop, consumer.parser.decode(record)))
            .await
        {
            Some(Ok(())) => {
                status.clear_failure(registry);
                return true;
            }
            // `record_failure` returns whether the reason is new.
            Some(Err(failure)) if status.record_failure(registry, failure.text.clone()) => {
                warn!("{failure}; trying again");
            }
            _ => {}
        }
        false
    }
}
