//! Explains why a topic's records are not acknowledged. A partition is *stalled* if it has records in
//! flight and has acknowledged none for a while. librdkafka retries those records without reporting
//! anything, so the reason comes from metadata.

use std::{collections::BTreeSet, time::Instant};

use super::{health::ClusterHealth, partition_health::Health, topic::Topic};
use crate::core::sink::{LaneState, Stall};

/// Returns the stall of the topic's partition that has acknowledged nothing for longest.
pub(super) fn explain(now: Instant, topic: &Topic, cluster: &ClusterHealth) -> Option<Stall> {
    let stall = topic.stalled_partition(now)?;
    let name = topic.name();
    let is_metadata_newer = topic.resizing().counted_at() > Some(stall.since);
    let mut reason = match (topic.status().answered().lane_state(), stall.health) {
        (LaneState::Closed(closure), _) => Some(format!("topic {name}: {}", closure.text)),
        (_, Some(health)) if is_metadata_newer => {
            let reason = health.reason(topic.settings().min_in_sync());
            Some(format!(
                "partition {} of topic {name}: {reason}",
                stall.partition
            ))
        }
        _ => None,
    };
    // A broker that throttles also keeps back the metadata that any other reason comes from.
    if let Some(throttling) = cluster.throttling(now) {
        let other = reason.map_or_else(String::new, |reason| format!("; {reason}"));
        reason = Some(format!("{throttling}{other}"));
    }
    let since = stall.since;
    Some(Stall { since, reason })
}

/// Returns whether a partition is stalled, and is known to take no records or to have a leader that
/// cannot be reached.
pub(super) fn has_unavailable_partition(now: Instant, topic: &Topic) -> bool {
    let is_unavailable = |health: &Health| {
        let leader = health.leader.as_ref();
        health.is_unavailable(topic.settings().min_in_sync())
            || leader.is_some_and(|leader| leader.failure.is_some())
    };
    let health = topic.stalled_partition(now).and_then(|stall| stall.health);
    health.is_some_and(is_unavailable)
}

/// Returns whether all stalled partitions only wait for their turn, given that there is a single producer. That has one
/// connection to each leader, which answers in order. So no request is stuck there while acknowledgements arrive.
pub(super) fn are_stalls_only_queues(now: Instant, topics: &[Topic]) -> bool {
    let partitions = topics.iter().map(Topic::partitions);
    let answering = BTreeSet::from_iter(partitions.flat_map(|it| it.acknowledging_leaders(now)));
    topics.iter().filter(|it| it.has_records()).all(|topic| {
        let mut leaders = topic.partitions().stalled_leaders(now);
        leaders.all(|it| answering.contains(it)) && !has_unavailable_partition(now, topic)
    })
}

/// Returns the pool's member and the leader of each stalled partition that could take records.
pub(super) fn stalled_members(now: Instant, topic: &Topic) -> impl Iterator<Item = (usize, &str)> {
    let min_in_sync = topic.settings().min_in_sync();
    let members = || topic.partitions().stalled_members(now, min_in_sync);
    topic.has_records().then(members).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        ledger::Seq,
        sink::kafka::{TopicMetadata, TopicState, partitions::STALLED_AFTER},
    };

    #[test]
    fn metadata_that_denies_an_open_topic_explains_its_stall() {
        let start = Instant::now();
        let later = start + STALLED_AFTER;
        let mut topic = Topic::new("t");
        topic.on_metadata(start, Some(TopicMetadata::new(TopicState::Open, 1)));
        topic.on_accepted(start, 0, Seq(0));
        for (state, partitions, reason) in [
            (
                TopicState::Denied,
                0,
                Some("topic t: not authorised to write to the topic"),
            ),
            (TopicState::Open, 1, None),
        ] {
            topic.on_metadata(later, Some(TopicMetadata::new(state, partitions)));
            assert!(topic.status().is_open());
            let stall = explain(later, &topic, &ClusterHealth::new(String::new()));
            assert_eq!(stall.unwrap().reason.as_deref(), reason);
        }
    }
}
