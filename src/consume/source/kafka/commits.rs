//! Copies the positions of this process's partitions to the group's offsets, for tools that show the lag. Reading never
//! starts from those, so a failure is harmless.

use std::time::{Duration, Instant};

use rdkafka::{
    Offset, TopicPartitionList,
    consumer::{CommitMode, Consumer as _},
};
use tracing::debug;

use super::member::GroupMember;
use crate::consume::{store::positions::PartitionOffsets, worker::runtime::ConsumerRuntime};

/// Unchanged offsets are repeated after this time, because some monitors take a group without commits for stopped.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct OffsetCommits {
    last: Option<(PartitionOffsets, Instant)>,
}

impl OffsetCommits {
    /// Does not wait for the answer.
    pub fn commit_if_due(&mut self, member: &GroupMember, runtime: &ConsumerRuntime) {
        let (offsets, now) = (positions(runtime), Instant::now());
        if member.context().take_commit_failure() || self.is_due(&offsets, now) {
            commit(member, runtime, &offsets, CommitMode::Async);
            self.last = Some((offsets, now));
        }
    }

    fn is_due(&self, offsets: &PartitionOffsets, now: Instant) -> bool {
        let last = self.last.as_ref();
        last.is_none_or(|(last, at)| last != offsets || now.duration_since(*at) >= REPEAT_AFTER)
    }
}

/// Blocks.
pub fn commit_now(member: &GroupMember, runtime: &ConsumerRuntime) {
    commit(member, runtime, &positions(runtime), CommitMode::Sync);
}

fn positions(runtime: &ConsumerRuntime) -> PartitionOffsets {
    let owned = runtime.partitions().into_iter();
    owned.map(|(number, it)| (number, it.position)).collect()
}

fn commit(
    member: &GroupMember,
    runtime: &ConsumerRuntime,
    offsets: &PartitionOffsets,
    mode: CommitMode,
) {
    let mut list = TopicPartitionList::new();
    for (&partition, &offset) in offsets {
        let _ =
            list.add_partition_offset(&runtime.consumer.topic, partition, Offset::Offset(offset));
    }
    if list.count() > 0
        && let Err(error) = member.commit(&list, mode)
    {
        debug!(%error, "the group's offsets were not written");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_offsets_are_due_at_once_and_others_after_a_minute() {
        let (offsets, now) = (PartitionOffsets::from([(0, 7)]), Instant::now());
        let last = Some((offsets.clone(), now));
        let commits = OffsetCommits { last };
        assert!(commits.is_due(&[(0, 8)].into(), now));
        let is_due_after = |seconds| commits.is_due(&offsets, now + Duration::from_secs(seconds));
        assert_eq!([59, 60].map(is_due_after), [false, true]);
    }
}
