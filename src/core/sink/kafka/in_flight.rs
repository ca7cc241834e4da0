//! The lanes of the records that the producers have not reported. A delivery report carries only a
//! row's number, and the row may be gone by then.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
};

use crate::core::{ledger::Seq, sink::LaneId};

#[derive(Default)]
pub struct InFlight {
    lanes: HashMap<Seq, LaneId, BuildHasherDefault<SeqHasher>>,
    /// The highest number that was inserted.
    newest: u64,
    /// Records up to this number belong to earlier streams.
    stale_through: u64,
}

impl InFlight {
    #[inline]
    pub fn insert(&mut self, seq: Seq, lane: LaneId) {
        self.newest = self.newest.max(seq.0);
        let earlier = self.lanes.insert(seq, lane);
        debug_assert!(earlier.is_none(), "{seq:?} is in flight twice");
    }

    /// Returns a reported record's lane, and whether the record belongs to an earlier stream.
    #[inline]
    pub fn remove(&mut self, seq: Seq) -> (LaneId, bool) {
        let Some(lane) = self.lanes.remove(&seq) else {
            panic!("a report for a record that was not enqueued: {seq:?}");
        };
        (lane, seq.0 <= self.stale_through)
    }

    /// Returns the lane of a record, unless it was forgotten.
    pub fn lane_of(&self, seq: Seq) -> Option<LaneId> {
        self.lanes.get(&seq).copied()
    }

    pub fn forget_all(&mut self) {
        self.lanes.clear();
    }

    /// Marks all records so far as those of an earlier stream. A new stream's numbers are higher.
    pub fn mark_stale(&mut self) {
        self.stale_through = self.newest;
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
