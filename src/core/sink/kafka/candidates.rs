//! A pool of another size, which must prove itself before it replaces the working producer.
//!
//! A broker may serve its open connections and admit no new one: it is at its limit, the login has changed, or the
//! issuer of tokens is down. So the new pool's producers, the *candidates*, first connect to every leader, while the
//! working producer goes on. That is their *proof*.
//!
//! # Invariants
//!
//! - Candidates hold no record, and their failures are no trouble of the sink.
//! - They can succeed only the producer for which they were ordered. Whatever ends that one, such as new credentials or a
//!   topic that was created again, may have outdated them too.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{pool_size::Reason, topic::Topic};
use crate::fault;

/// What the I/O half is to make and to prove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidateOrder {
    pub pool_size: usize,
    /// Replaces the configured one, in bytes.
    pub batch_size: Option<u32>,
    /// One topic and partition of each leader. Each member must fetch the watermarks of all.
    pub partitions: Vec<(String, i32)>,
}

/// An order whose result is awaited.
pub(super) struct Trial {
    pub pool_size: usize,
    pub batch_size: Option<u32>,
    /// The topics that the proof asks about.
    pub topics: Vec<String>,
    pub reason: Reason,
    /// Another producer or another stream has begun since the order.
    pub is_outdated: bool,
}

/// Returns one partition of each broker that leads one of an existing topic. It prefers the topics that were used last, because
/// an idle one may have been deleted unnoticed.
pub(super) fn one_of_each_leader(topics: &[Topic]) -> Vec<(String, i32)> {
    let mut by_leader = BTreeMap::new();
    let mut listed = Vec::from_iter(topics.iter().filter(|topic| topic.status().is_listed()));
    listed.sort_by_key(|topic| Reverse(topic.last_accepted_at()));
    for topic in listed {
        for (partition, leader) in (0..).zip(topic.leaders()) {
            if !leader.is_empty() && !fault!(ProveNothing) {
                by_leader.entry(leader).or_insert((topic.name(), partition));
            }
        }
    }
    let owned = |(topic, partition): (&str, i32)| (topic.to_owned(), partition);
    by_leader.into_values().map(owned).collect()
}
