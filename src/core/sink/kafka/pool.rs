//! A *pool* is several Kafka producers, its *members*, that act as one. The sink begins with a pool of
//! one member, which is enough for nearby brokers. `pool_size.rs` decides when to use more.
//!
//! librdkafka puts one partition into each request, and an idempotent producer has at most five
//! requests in flight to a broker. With a distant broker, or one that waits for replicas, partitions
//! therefore wait for each other. Each further member brings its own connection to each broker.
//!
//! # Invariants
//!
//! - A partition keeps its member for the life of the pool, so Kafka keeps the order of its records.
//! - A pool fails as a whole, and is resized only by being replaced. So a partition changes its
//!   producer only while nothing is in flight.

use std::collections::HashMap;

use bytes::Bytes;

use super::{Enqueue, ProducerFailure, error_code::Code};
use crate::core::{ledger::Seq, record::mapper::Record};

pub struct Pool<P>(Vec<P>);

impl<P> Pool<P> {
    pub fn new(members: Vec<P>) -> Self {
        assert!(!members.is_empty(), "a pool without a producer");
        Pool(members)
    }

    pub fn members(&self) -> &[P] {
        &self.0
    }
}

/// The sink enqueues through [`Enqueue::member`]. A record for the pool itself goes to its first member.
impl<P: Enqueue> Enqueue for Pool<P> {
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        self.0[0].enqueue(record, seq)
    }

    fn enqueue_giant(&mut self, record: &Record<'_>, value: &Bytes, seq: Seq) -> Result<(), Code> {
        self.0[0].enqueue_giant(record, value, seq)
    }

    #[inline]
    fn member(&mut self, number: usize) -> &mut impl Enqueue {
        let count = self.0.len();
        &mut self.0[number % count]
    }

    fn is_connected(&self, member: usize, address: &str) -> Option<bool> {
        self.0[member % self.0.len()].is_connected(0, address)
    }

    fn purge_queue(&self) {
        self.0.iter().for_each(P::purge_queue);
    }

    fn max_record_size(&self) -> usize {
        self.0[0].max_record_size()
    }

    /// Prefers a failure that no record has caused, because only that is reported as an outage.
    fn failure(&self) -> Option<ProducerFailure> {
        let failures = self.0.iter().filter_map(P::failure);
        failures.min_by_key(|failure| failure.by_record)
    }

    fn code_name(code: Code) -> String {
        P::code_name(code)
    }
}

/// Gives the partitions of each leader to the members round-robin. It counts, for each leader's
/// address, the partitions that have a member.
///
/// So each member has partitions of every leader. This matters because librdkafka fetches metadata
/// from the broker to which it sent last: a member with the partitions of one broker alone would not
/// find the new leaders when that broker falls silent.
#[derive(Default)]
pub struct MemberAssignment(HashMap<String, usize>);

impl MemberAssignment {
    /// Returns the number of the member for one more partition of the leader at this address. The
    /// pool takes that number modulo its size.
    pub fn next_member(&mut self, leader: &str) -> usize {
        let given = self.0.entry(leader.to_owned()).or_default();
        *given += 1;
        *given - 1
    }
}

/// Returns the highest number of partitions that one broker leads, given each partition's leader.
pub fn most_of_one_leader<'a>(leaders: impl Iterator<Item = &'a str>) -> usize {
    let mut counts = HashMap::new();
    for leader in leaders {
        *counts.entry(leader).or_insert(0) += 1;
    }
    counts.into_values().max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_gets_partitions_of_every_leader() {
        let leaders = ["a", "b", "c", "b", "c", "a"];
        assert_eq!(most_of_one_leader(leaders.into_iter()), 2);
        let mut assignment = MemberAssignment::default();
        assert_eq!(
            leaders.map(|at| assignment.next_member(at)),
            [0, 0, 0, 1, 1, 1]
        );
    }
}
