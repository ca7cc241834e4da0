//! Bounds the memory of a partition's records that are read and not yet settled. The worker adds each
//! record that it reads, and stops reading while the window is full.

use std::collections::VecDeque;

use super::record::ConsumerRecord;

/// The window is full at this size. The Kafka client reads as much ahead.
const MOST_BYTES: usize = 1 << 19;

/// The most records that may exceed that size.
const MOST_SPARE: usize = 16;

/// The size and the event time of each record from the position on.
#[derive(Debug, Default)]
pub struct ReadWindow {
    records: VecDeque<(usize, i64)>,
    bytes: usize,
}

impl ReadWindow {
    pub fn push(&mut self, record: &ConsumerRecord) {
        let size = size(record);
        self.bytes += size;
        self.records.push_back((size, record.at));
    }

    /// Each failure of the first record makes room for one more, because only the result of a later
    /// record distinguishes a bad event from an outage.
    pub fn is_full(&self, failures_of_first: u32) -> bool {
        let spare = MOST_SPARE.min(failures_of_first as usize);
        let spare = self.records.iter().rev().take(spare);
        self.bytes - spare.map(|(size, _)| size).sum::<usize>() >= MOST_BYTES
    }

    /// When the first record's event occurred.
    pub fn oldest(&self) -> Option<i64> {
        self.records.front().map(|(_, at)| *at)
    }

    /// Removes all but the last `count` records.
    pub fn keep(&mut self, count: usize) {
        let gone = self.records.drain(..self.records.len() - count);
        self.bytes -= gone.map(|(size, _)| size).sum::<usize>();
    }
}

/// Estimates the record's bytes in memory, with the overhead of its structs.
fn size(record: &ConsumerRecord) -> usize {
    let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
    let headers = record.headers.iter();
    let headers = headers.map(|(name, value)| name.len() + length(value) + 48);
    length(&record.key) + length(&record.value) + headers.sum::<usize>() + 200
}
