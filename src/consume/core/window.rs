//! How many records of a partition are in hand.

use std::collections::VecDeque;

use super::record::ConsumerRecord;

/// What records of a partition may take here. The Kafka client reads as many ahead.
const MOST_BYTES: usize = 1 << 19;

/// Records beyond that, at most.
const MOST_SPARE: usize = 16;

/// Weights and times of the records from the position on.
#[derive(Debug, Default)]
pub struct ReadWindow {
    records: VecDeque<(usize, i64)>,
    bytes: usize,
}

impl ReadWindow {
    pub fn push(&mut self, record: &ConsumerRecord) {
        let weight = weight(record);
        self.bytes += weight;
        self.records.push_back((weight, record.at));
    }

    /// Only the answer for a later record tells a failing event from an outage. So each failure of the first record makes room for
    /// one more.
    pub fn is_full(&self, failures_of_first: u32) -> bool {
        let spare = MOST_SPARE.min(failures_of_first as usize);
        let spare = self.records.iter().rev().take(spare);
        self.bytes - spare.map(|(weight, _)| weight).sum::<usize>() >= MOST_BYTES
    }

    /// When the first record's event occurred.
    pub fn oldest(&self) -> Option<i64> {
        self.records.front().map(|(_, at)| *at)
    }

    /// All but the last `count` records are settled.
    pub fn keep(&mut self, count: usize) {
        let gone = self.records.drain(..self.records.len() - count);
        self.bytes -= gone.map(|(weight, _)| weight).sum::<usize>();
    }
}

fn weight(record: &ConsumerRecord) -> usize {
    let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
    let headers = record.headers.iter();
    let headers = headers.map(|(name, value)| name.len() + length(value) + 48);
    length(&record.key) + length(&record.value) + headers.sum::<usize>() + 200
}
