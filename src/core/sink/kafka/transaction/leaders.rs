//! What a process has seen of the partitions' leaders. It outlives each stream. No event is lost if it is forgotten.

use std::collections::{BTreeMap, BTreeSet};

use crate::{core::receipt::offsets::FirstOffset, fault};

/// Topics may come and go, so the cache starts again at this size.
const MAX_EPOCHS: usize = 100_000;

#[derive(Default)]
pub struct PartitionLeaders {
    /// The leader epochs of the partitions that showed their last marker. They save a request before each commit. An
    /// outdated one can only make a check fail.
    epochs: BTreeMap<(String, i32), i32>,
    /// The partitions that had no leader when a new producer aborted the open transaction.
    missing_at_abort: BTreeSet<(String, i32)>,
}

impl PartitionLeaders {
    /// Moves the cached epochs into a transaction's offsets. Only a visible marker caches one again, so after a hidden
    /// commit the broker is asked.
    pub fn take_epochs(&mut self, offsets: &mut [FirstOffset]) {
        for first in offsets {
            first.epoch = self.epochs.remove(&first.key());
        }
    }

    pub(super) fn on_marker(&mut self, first: FirstOffset, epoch: i32) {
        if self.epochs.len() >= MAX_EPOCHS {
            self.epochs.clear();
        }
        self.epochs.insert((first.topic, first.partition), epoch);
    }

    /// Notes the partitions that have no leader right after a fence. Epochs may be outdated after whatever caused it.
    pub fn on_fence(&mut self, leaderless: impl IntoIterator<Item = (String, i32)>) {
        self.epochs.clear();
        self.missing_at_abort.extend(leaderless);
    }

    /// Returns, once, whether a commit in this partition may also reveal records that were aborted.
    pub fn take_abort(&mut self, first: &FirstOffset) -> bool {
        !self.missing_at_abort.is_empty()
            && self.missing_at_abort.remove(&first.key())
            && !fault!(HideRevealed)
    }
}
