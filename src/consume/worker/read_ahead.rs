//! Moves a partition's records from its source to its applier, and decodes them on the way.
//!
//! Every record enters the worker's memory here, and only while the partition's window and the process's
//! budget have room. Records also come while the worker is busy, so it does all its waiting inside
//! [`ReadAhead::during`]. That collects them as *arrived*, and pauses the source in time.
//!
//! If the schema registry is down, the record that needs it waits here, and no later one is passed on.
//!
//! The *window* counts the records that the applier has and has not settled. A Kafka partition without room
//! is paused, unless it has one of the process's few *turns* to keep records in the Kafka client. Before
//! the pause it takes what the client has fetched, as far as the budget allows. That waits here for the window.

use std::{collections::VecDeque, mem, pin::pin, time::Instant};

use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    budget::BudgetShare,
    fetch::{FetchControl, WorkerLoad},
    reader::{PartitionReader, ReadError, ReadResult},
    runtime::ConsumerRuntime,
};
use crate::{
    base::error::{Exit, Stop},
    consume::{
        core::{Applier, ConsumerRecord, Ownership, ReadWindow},
        status::Component,
    },
    os::shutdown::until,
    stop,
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
    /// The number of records at the end of `arrived` that [`ReadAhead::verify_topic`] has not seen.
    unverified: usize,
    /// A record or an error has come since the last [`ReadAhead::fill`].
    has_news: bool,
    /// The offset after the last record that has arrived.
    next_offset: i64,
    /// A fatal error, an offset out of range, or a new topic. No record is read after it.
    error: Option<ReadError>,
    /// This partition's part of the process's budget.
    share: BudgetShare<'a>,
    /// Decides when the source must pause.
    fetch: FetchControl<'a>,
    is_paused: bool,
    /// The bytes that were settled since `fetch` was last updated.
    settled_bytes: usize,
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
            unverified: 0,
            has_news: false,
            next_offset: ownership.position,
            error: None,
            share: budget.new_share(&runtime.consumer.configured_name),
            fetch: FetchControl::new(),
            is_paused: false,
            settled_bytes: 0,
        }
    }

    /// Returns the offset after the last record that has arrived, unless the applier has settled all of its records.
    pub fn unsettled_end(&self) -> Option<i64> {
        (!self.window.is_empty()).then_some(self.next_offset)
    }

    /// Returns an offset before which the applier has got all records. `None`: records still wait here, or
    /// the source reports no such offset.
    pub fn read_position(&self) -> Option<i64> {
        let position = self.arrived.is_empty().then(|| self.reader.read_position());
        position?.filter(|_| !self.reader.has_new_topic())
    }

    /// Returns whether the source has delivered records of a topic that was created again. They were dropped.
    pub fn has_new_topic(&self) -> bool {
        matches!(self.error, Some(ReadError::NewTopic))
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
        let before = self.window.bytes();
        self.window.keep(applier.waiting());
        self.settled_bytes += before - self.window.bytes();
        self.head_failures = applier.head_failures();
        self.charge_budget();
        self.read_available();
        let parser = &self.runtime.consumer.parser;
        while let Some(mut record) = self.next_for_window() {
            let size = record.size();
            // Decoding makes a record larger, so that needs room again. Only the window counts,
            // because the arrived records can leave only through here.
            if parser.is_encoded(&record)
                && !(self.share.allows_in_window(self.window_bytes())
                    && self.decode(&mut record, stop).await)
            {
                self.arrived.push_front(record);
                break;
            }
            self.arrived_bytes -= size;
            self.pass_on(record, applier);
        }
        // Free the capacity that a burst has left, which the budget does not count.
        self.arrived
            .shrink_to(16.max(self.arrived.len().next_power_of_two()));
        self.has_news = false;
        // The other errors stay, for `missing_offset` and `has_new_topic`.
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
        while let Some(record) = self.next_for_window() {
            if parser.is_encoded(&record) {
                return self.arrived.push_front(record);
            }
            self.arrived_bytes -= record.size();
            self.pass_on(record, applier);
        }
    }

    fn next_for_window(&mut self) -> Option<ConsumerRecord> {
        if self.window.is_full(self.head_failures) {
            return None;
        }
        self.arrived.pop_front()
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

    /// Waits for records, or until fetching must be controlled again. Cancel-safe.
    async fn advance(&mut self, may_read: bool) {
        tokio::select! {
            next = self.reader.next(), if may_read => self.accept(next),
            () = self.fetch.wait_until_due(&self.share) => {}
        }
        self.read_available();
    }

    fn read_available(&mut self) {
        while self.may_read()
            && let Some(next) = self.reader.try_next()
        {
            self.accept(next);
        }
        self.verify_topic();
    }

    /// Drops the records that were just read if they may be of a new topic, in which they would skip the first ones.
    fn verify_topic(&mut self) {
        let unverified = mem::take(&mut self.unverified);
        if unverified > 0 && self.reader.has_new_topic() {
            let dropped = self.arrived.drain(self.arrived.len() - unverified..);
            self.arrived_bytes -= dropped.map(|record| record.size()).sum::<usize>();
            self.error = Some(ReadError::NewTopic);
        }
    }

    fn accept(&mut self, next: ReadResult) {
        self.has_news = true;
        match next {
            // After a rebalance, Kafka's client may return the last record again.
            Ok(record) if record.offset < self.next_offset => {}
            Ok(record) => {
                self.next_offset = record.offset + 1;
                self.arrived_bytes += record.size();
                self.arrived.push_back(record);
                self.unverified += 1;
                self.charge_budget();
            }
            Err(ReadError::Transient) => {}
            Err(ReadError::Unreadable { place, cause }) => {
                let offset = self.next_offset;
                let stop = stop!(
                    Exit::Error,
                    "cannot read {place} from offset {offset} on: {cause}"
                );
                self.error = Some(ReadError::Fatal(stop));
            }
            Err(error) => self.error = Some(error),
        }
    }

    fn may_read(&self) -> bool {
        let bytes = self.window_bytes() + self.arrived_bytes;
        let has_room = if R::IS_PAUSABLE {
            self.share.allows_fetching(bytes)
        } else {
            self.share.allows_in_window(bytes)
        };
        self.error.is_none() && has_room
    }

    /// Returns the bytes of the window that count towards the limits.
    fn window_bytes(&self) -> usize {
        // Each failure of the first record exempts one record, up to a bound. The results of later records
        // distinguish a bad event from an outage.
        let spare = self.share.spare_records(self.head_failures);
        self.window.counted_bytes(spare)
    }

    fn charge_budget(&mut self) {
        self.share
            .set_used(self.window.bytes() + self.arrived_bytes);
    }

    /// Pauses or resumes the source. Returns whether the caller must keep reading it. With room it must, because the
    /// source may be fetching without a turn, and its records would pile up in the Kafka client.
    fn control_fetching(&mut self) -> bool {
        let settled = mem::take(&mut self.settled_bytes);
        if !R::IS_PAUSABLE {
            return self.may_read();
        }
        let load = WorkerLoad {
            bytes: self.window_bytes() + self.arrived_bytes,
            settled,
            // A single failure is too common to be worth a fetch.
            is_failing: self.head_failures > 1,
        };
        let has_room = self.fetch.update(&mut self.share, load, Instant::now());
        if self.is_paused != self.fetch.must_pause() {
            self.is_paused = !self.is_paused;
            if self.is_paused {
                self.keep_fetched();
            }
            if let Err(stop) = self.reader.set_paused(self.is_paused) {
                self.accept(Err(ReadError::Fatal(stop)));
            }
        }
        if self.is_paused {
            self.share.release();
            if self.window.bytes() + self.arrived_bytes == 0 {
                // The partition stands still only because others are read first. `/ready` must not report that.
                self.runtime.status.excuse_stall(self.partition);
            }
        }
        // A paused source returns no record, but frees those that it has fetched only when it is read.
        self.error.is_none() && (has_room || self.is_paused)
    }

    /// Takes the records that a pause would drop, as far as the budget allows.
    fn keep_fetched(&mut self) {
        while self.error.is_none()
            && self
                .share
                .allows_keeping(self.window.bytes() + self.arrived_bytes)
            && let Some(next) = self.reader.try_next()
        {
            self.accept(next);
        }
        self.verify_topic();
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
