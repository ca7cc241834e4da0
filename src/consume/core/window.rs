//! Bounds the memory of a partition's records that are read and not yet settled. The worker adds each
//! record that it reads, and stops reading while the window is full.

use std::collections::VecDeque;

use super::record::ConsumerRecord;

/// The most records that `counted_bytes` exempts.
const MOST_SPARE: usize = 16;

/// The size of each record from the position on.
#[derive(Debug, Default)]
pub struct ReadWindow {
    records: VecDeque<usize>,
    bytes: usize,
}

impl ReadWindow {
    /// The window is full at this size.
    pub const MOST_BYTES: usize = 1 << 19;

    pub fn push(&mut self, record: &ConsumerRecord) {
        let size = record.size();
        self.bytes += size;
        self.records.push_back(size);
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes that count towards a limit. Each failure of the first record exempts one record at
    /// the end, so that the worker can read another. The applier needs calls for other records to
    /// distinguish a bad event from an outage.
    pub fn counted_bytes(&self, failures_of_first: u32) -> usize {
        let spare = MOST_SPARE.min(failures_of_first as usize);
        let spare = self.records.iter().rev().take(spare);
        self.bytes - spare.sum::<usize>()
    }

    pub fn is_full(&self, failures_of_first: u32) -> bool {
        self.counted_bytes(failures_of_first) >= Self::MOST_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Removes the settled records. `count` is the number of those that still wait, which are the last ones.
    pub fn keep(&mut self, count: usize) {
        let gone = self.records.drain(..self.records.len() - count);
        self.bytes -= gone.sum::<usize>();
    }
}
