//! Moves a partition's records from its source to its applier, and decodes them on the way.
//!
//! Every record enters the consumer's memory here, and only while [`ReadAhead::has_room`]. If the schema
//! registry is down, the record that needs it waits here, and no later one is read.

use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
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
    next_offset: i64,
    undecoded: Option<ConsumerRecord>,
    is_out_of_range: bool,
}

impl<'a, R: PartitionReader> ReadAhead<'a, R> {
    pub fn new(ownership: Ownership, reader: &'a R, runtime: &'a ConsumerRuntime) -> Self {
        let partition = ownership.partition;
        // Another worker may have got past the record that waited for the registry.
        runtime.status.clear_failure(Component::Registry(partition));
        ReadAhead {
            partition,
            reader,
            runtime,
            window: ReadWindow::default(),
            next_offset: ownership.position,
            undecoded: None,
            is_out_of_range: false,
        }
    }

    pub fn has_room(&self, applier: &dyn Applier) -> bool {
        self.undecoded.is_none() && !self.window.is_full(applier.head_failures())
    }

    pub fn is_decoding(&self) -> bool {
        self.undecoded.is_some()
    }

    /// Returns the event time of the first record that is not settled.
    pub fn oldest(&self) -> Option<i64> {
        self.window.oldest()
    }

    /// Returns the next offset if the broker has reported that it no longer has it.
    pub fn missing_offset(&self) -> Option<i64> {
        self.is_out_of_range.then_some(self.next_offset)
    }

    /// Passes on the records that have arrived, as far as there is room and they can be decoded.
    pub async fn fill(
        &mut self,
        applier: &mut dyn Applier,
        stop: &CancellationToken,
    ) -> Result<(), Stop> {
        self.window.keep(applier.waiting());
        loop {
            if self.is_decoding() {
                until(stop, self.decode(applier)).await;
            }
            match self.has_room(applier).then(|| self.reader.try_next()) {
                Some(Some(next)) => self.accept(next, applier)?,
                _ => return Ok(()),
            }
        }
    }

    /// Takes one result of the reader. An encoded record waits for the next [`ReadAhead::fill`].
    pub fn accept(&mut self, next: ReadResult, applier: &mut dyn Applier) -> Result<(), Stop> {
        let parser = &self.runtime.consumer.parser;
        match next {
            // After a rebalance, Kafka's client may return the last record again.
            Ok(record) if record.offset < self.next_offset => {}
            Ok(record) if parser.is_encoded(&record) => self.undecoded = Some(record),
            Ok(record) => self.push(record, applier),
            Err(ReadError::Transient) => {}
            Err(ReadError::OutOfRange) => self.is_out_of_range = true,
            Err(ReadError::Fatal(stop)) => return Err(stop),
        }
        Ok(())
    }

    /// Passes the undecoded record on, unless the registry is down. Cancel-safe.
    async fn decode(&mut self, applier: &mut dyn Applier) {
        let registry = Component::Registry(self.partition);
        let status = &self.runtime.status;
        if let Some(record) = &mut self.undecoded
            && let Err(failure) = self.runtime.consumer.parser.decode(record).await
        {
            if status.record_failure(registry, failure.text.clone()) {
                warn!("{failure}; trying again");
            }
        } else if let Some(record) = self.undecoded.take() {
            self.push(record, applier);
            status.clear_failure(registry);
        }
    }

    fn push(&mut self, record: ConsumerRecord, applier: &mut dyn Applier) {
        self.next_offset = record.offset + 1;
        self.window.push(&record);
        applier.push(record);
    }
}
