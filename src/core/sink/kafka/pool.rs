//! Several producers that act as one, and the decision to have more than one.
//!
//! librdkafka puts one partition into each request, and an idempotent producer has five requests in
//! flight to a broker. With a distant broker, or one that waits for replicas, partitions therefore
//! wait for their turn. Each further producer brings a connection of its own.
//!
//! # Invariants
//!
//! - A partition keeps its producer for the life of the pool, so Kafka keeps its order.
//! - A pool fails as a whole, and grows only by being replaced. So a partition changes its producer
//!   only while nothing is in flight.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Enqueue, Fatal, error_code::Code};
use crate::{
    core::{ledger::Seq, record::mapper::Record},
    fault,
};

pub struct Pool<P>(Vec<P>);

impl<P> Pool<P> {
    pub fn new(members: Vec<P>) -> Self {
        assert!(!members.is_empty(), "a pool without a producer");
        Pool(members)
    }

    pub fn members(&self) -> &[P] {
        &self.0
    }

    /// Returns the producer of the record's partition. A topic's partitions take the producers in
    /// turn, and its name decides where they begin.
    #[inline]
    fn member(&mut self, record: &Record<'_>, seq: Seq) -> &mut P {
        let count = self.0.len();
        if count == 1 {
            return &mut self.0[0];
        }
        let first: usize = record.topic.bytes().map(usize::from).sum();
        let partition = if fault!(AnyProducer) {
            seq.0 as usize
        } else {
            record.partition.unwrap_or(0).unsigned_abs() as usize
        };
        &mut self.0[(first + partition) % count]
    }
}

impl<P: Enqueue> Enqueue for Pool<P> {
    #[inline]
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        self.member(record, seq).enqueue(record, seq)
    }

    fn enqueue_giant(&mut self, record: &Record<'_>, value: &Bytes, seq: Seq) -> Result<(), Code> {
        self.member(record, seq).enqueue_giant(record, value, seq)
    }

    fn purge_queue(&self) {
        self.0.iter().for_each(P::purge_queue);
    }

    fn largest(&self) -> usize {
        self.0[0].largest()
    }

    /// Prefers a failure that no record explains, as only that is reported as trouble.
    fn fatal(&self) -> Option<Fatal> {
        let failures = self.0.iter().filter_map(P::fatal);
        failures.min_by_key(|fatal| fatal.by_record)
    }

    fn code_name(code: Code) -> String {
        P::code_name(code)
    }
}

/// Waits are summed up over this time.
const PERIOD: Duration = Duration::from_millis(500);

/// A mean wait below this is not worth more threads and connections.
const SLOW: Duration = Duration::from_millis(10);

/// The same for the time that one request for each partition takes, one after the other.
const LONG_ROUND: Duration = Duration::from_millis(20);

/// The waits of the records that were acknowledged in one period.
#[derive(Clone, Copy)]
struct Waits {
    records: u32,
    total: Duration,
    /// About the time of one request.
    shortest: Duration,
}

impl Waits {
    const NONE: Waits = Waits {
        records: 0,
        total: Duration::ZERO,
        shortest: Duration::MAX,
    };

    /// Returns whether records waited for other partitions' requests. A near broker with few
    /// partitions is slow only if it is busy, and then more connections do not help.
    fn are_long(&self, partitions: usize) -> bool {
        let partitions = u32::try_from(partitions).unwrap_or(u32::MAX);
        // On average, at least two records were in flight.
        self.total >= 2 * PERIOD
            && self.total >= SLOW * self.records
            && self.shortest.saturating_mul(partitions) >= LONG_ROUND
    }
}

/// How many producers the next pool has. It begins with one, and never shrinks.
pub struct PoolSize {
    size: usize,
    most: usize,
    waits: Waits,
    period_began: Instant,
    /// Of the last period that had records. One slow period may be a connection being made.
    was_slow: bool,
}

impl PoolSize {
    pub fn new(now: Instant, most: usize) -> Self {
        PoolSize {
            size: 1,
            most,
            waits: Waits::NONE,
            period_began: now,
            was_slow: false,
        }
    }

    pub fn get(&self) -> usize {
        self.size
    }

    #[inline]
    pub fn on_delivered(&mut self, waited: Duration) {
        self.waits.records += 1;
        self.waits.total += waited;
        self.waits.shortest = self.waits.shortest.min(waited);
    }

    /// Ends a period if that is due. Returns the records' mean wait if the size has risen.
    /// `partitions` counts those that take records now.
    pub fn grow(&mut self, now: Instant, partitions: impl FnOnce() -> usize) -> Option<Duration> {
        if now.duration_since(self.period_began) < PERIOD {
            return None;
        }
        self.period_began = now;
        let waits = std::mem::replace(&mut self.waits, Waits::NONE);
        if waits.records == 0 || self.size == self.most {
            return None;
        }
        let partitions = partitions();
        let is_slow = partitions > self.size && waits.are_long(partitions);
        let is_due = is_slow && self.was_slow;
        self.was_slow = is_slow && !is_due;
        is_due.then(|| {
            self.size = partitions.min(self.most);
            waits.total / waits.records
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size after periods of so many records, with their shortest and their usual wait
    /// in microseconds.
    fn size_after(partitions: usize, periods: &[(u32, u64, u64)]) -> usize {
        let mut now = Instant::now();
        let mut size = PoolSize::new(now, 8);
        for &(records, shortest, usual) in periods {
            for n in 0..records {
                size.on_delivered(Duration::from_micros(if n == 0 { shortest } else { usual }));
            }
            now += PERIOD;
            size.grow(now, || partitions);
        }
        size.get()
    }

    #[test]
    fn a_pool_grows_with_distance_or_many_partitions_and_has_at_most_a_producer_for_each() {
        let far = (500, 20_000, 28_000);
        assert_eq!([1, 6, 200].map(|n| size_after(n, &[far; 2])), [1, 6, 8]);
        assert_eq!(size_after(6, &[far, (0, 0, 0), far]), 6, "bursts");
        let near_and_busy = (50_000, 500, 30_000);
        assert_eq!([6, 200].map(|n| size_after(n, &[near_and_busy; 9])), [1, 8]);
    }

    #[test]
    fn a_slow_start_a_trickle_and_short_waits_keep_one_producer() {
        let (connecting, quick) = ((50, 300_000, 300_000), (500, 2_000, 2_500));
        assert_eq!(size_after(200, &[connecting, quick, connecting, quick]), 1);
        assert_eq!(size_after(200, &[(10, 20_000, 20_000); 9]), 1);
    }
}
