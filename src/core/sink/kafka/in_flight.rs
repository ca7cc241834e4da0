//! Remembers the topic of each record that is *in flight*: the sink has accepted it, and its delivery
//! report has not arrived.
//!
//! A report carries only the number of the record's row, its [`Seq`]. The ledger cannot say which
//! topic that row had, because it drops its rows when the replication stream restarts, and reports
//! for them still arrive afterwards. A topic is known here by its *lane*, its queue in the dispatcher.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
};

use crate::core::{ledger::Seq, sink::LaneId};

/// What is known about a record when its delivery report arrives.
#[derive(Clone, Copy)]
pub struct ReportedRecord {
    pub lane: LaneId,
    /// The size of its key and payload.
    pub bytes: u32,
    /// The stream has restarted since the record was accepted, and reads its row again.
    pub is_of_earlier_stream: bool,
}

#[derive(Default)]
pub struct InFlight {
    /// The lane of each record, and the size of its key and payload.
    lanes: HashMap<Seq, (LaneId, u32), BuildHasherDefault<SeqHasher>>,
    /// The highest number that was inserted.
    newest: u64,
    /// Records up to this number belong to earlier streams.
    earlier_streams_end: u64,
}

impl InFlight {
    #[inline]
    pub fn insert(&mut self, seq: Seq, lane: LaneId, bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.newest = self.newest.max(seq.0);
        let earlier = self.lanes.insert(seq, (lane, bytes));
        debug_assert!(earlier.is_none(), "{seq:?} is in flight twice");
    }

    /// Removes a record whose delivery report has arrived.
    #[inline]
    pub fn remove(&mut self, seq: Seq) -> ReportedRecord {
        let Some((lane, bytes)) = self.lanes.remove(&seq) else {
            panic!("a report for a record that was not enqueued: {seq:?}");
        };
        ReportedRecord {
            lane,
            bytes,
            is_of_earlier_stream: seq.0 <= self.earlier_streams_end,
        }
    }

    /// Returns the lane of a record, if it is in flight.
    pub fn lane_of(&self, seq: Seq) -> Option<LaneId> {
        self.lanes.get(&seq).map(|(lane, _)| *lane)
    }

    /// Forgets all records, for a producer whose reports do not matter any more.
    pub fn forget_all(&mut self) {
        self.lanes.clear();
    }

    /// Marks all records so far as those of an earlier stream. A new stream's numbers are higher.
    pub fn on_new_stream(&mut self) {
        self.earlier_streams_end = self.newest;
    }
}

/// Hashes with one multiplication. The keys are consecutive numbers that no input can choose.
#[derive(Default)]
struct SeqHasher(u64);

impl Hasher for SeqHasher {
    #[inline]
    fn write_u64(&mut self, number: u64) {
        // 2^64 divided by the golden ratio.
        self.0 = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("a Seq is hashed as one u64");
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}
