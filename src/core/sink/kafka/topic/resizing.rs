//! Follows a topic whose number of partitions changes.
//!
//! Another number moves keys to other partitions. So it takes effect only while none of the topic's
//! records is in flight. Otherwise a key's new records could reach the new partition before its older
//! ones reach the old one.

use std::time::{Duration, Instant};

use super::status::TopicMetadata;
use crate::core::sink::kafka::partitions::Partitions;

/// How long metadata is trusted to show that a partition does not exist.
const COUNT_MAX_AGE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Resizing {
    /// When metadata last gave the number of partitions.
    counted_at: Option<Instant>,
    /// Metadata with another number of partitions, until that number takes effect.
    pending: Option<TopicMetadata>,
}

impl Resizing {
    /// Applies metadata that lists the partitions. Their number stays while records are in flight.
    pub fn on_metadata(
        &mut self,
        now: Instant,
        answer: TopicMetadata,
        partitions: &mut Partitions,
        has_records: bool,
    ) {
        let count = if has_records {
            partitions.count()
        } else {
            answer.partitions
        };
        self.pending = (count != answer.partitions).then(|| answer.clone());
        partitions.describe(count, answer.health);
        self.counted_at = Some(now);
    }

    /// Returns the number of partitions that waits to take effect.
    #[inline]
    pub fn pending_count(&self) -> Option<usize> {
        self.pending.as_ref().map(|answer| answer.partitions)
    }

    /// Lets that number take effect. No record of the topic may be in flight.
    pub fn apply(&mut self, partitions: &mut Partitions) {
        if let Some(answer) = self.pending.take() {
            partitions.describe(answer.partitions, answer.health);
        }
    }

    /// Returns whether the number is recent enough to refuse a row that names a higher partition.
    pub fn is_count_fresh(&self, now: Instant) -> bool {
        self.counted_at
            .is_some_and(|at| now.duration_since(at) <= COUNT_MAX_AGE)
    }

    pub fn counted_at(&self) -> Option<Instant> {
        self.counted_at
    }
}
