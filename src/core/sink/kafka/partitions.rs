//! The partitions of one topic: which may get another record, which are stalled, and which gets the
//! next record without a key.
//!
//! A partition is *warm* once it has acknowledged a record of the main producer, the idempotent
//! producer that sends batches. Until then it is *cold*, and has at most one record in flight.
//!
//! The reason is that a broker accepts any first sequence number from a producer that is new to it.
//! If that producer's first batch is refused, a second one that is already in flight is appended, and
//! overtakes the first.
//!
//! A broker also forgets a producer, by the timestamp of its last record and not by the time of writing.
//! So a partition becomes cold again when it is idle and that timestamp is old.

use std::time::{Duration, Instant};

use super::{partition_health::Health, pool::MemberAssignment};
use crate::core::{clock::Now, ledger::Seq};

/// A partition is *stalled* if it has records in flight, and acknowledges none for so long.
pub const STALLED_AFTER: Duration = Duration::from_secs(2);

/// An acknowledgement shows for so long that its connection works.
const JUST_ACKNOWLEDGED: Duration = Duration::from_millis(500);

/// How long after its last record's timestamp a broker is assumed to remember a producer, in milliseconds. The
/// broker's own limit is `producer.id.expiration.ms`, by default a day.
const PRODUCER_REMEMBERED_MS: i64 = 3_600_000;

/// A partition is *idle* if it has had no record in flight for so long. Without this pause, each gap in a
/// backfill of old events would cost a round trip.
const IDLE_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
struct Partition {
    /// When it last acknowledged a record of the main producer. This is `None` while it is cold.
    acknowledged_at: Option<Instant>,
    /// The timestamp of the last record that was accepted for the main producer, in milliseconds. This is
    /// `None` after a failure, because the broker then has an earlier record as its last.
    last_timestamp: Option<i64>,
    /// The offset of the last record that it acknowledged.
    last_offset: Option<i64>,
    /// The only record in flight while the partition is cold.
    first: Option<Seq>,
    /// The earliest record that the present main producer did not deliver.
    failed: Option<Seq>,
    /// How many accepted records have no delivery report yet.
    in_flight: usize,
    /// Since when those records have waited for the next acknowledgement.
    since: Option<Instant>,
    /// A record failed or was purged during a stall, and none was acknowledged since.
    is_stall_interrupted: bool,
    /// Its leader and its replicas, according to the newest metadata.
    health: Option<Health>,
    /// Which producer sends its records, if the main producer is a pool of several.
    member: Option<usize>,
}

impl Partition {
    /// Returns its leader's address, which is empty if that is unknown.
    fn leader(&self) -> &str {
        let leader = self
            .health
            .as_ref()
            .and_then(|health| health.leader.as_ref());
        leader.map_or("", |leader| &leader.address)
    }

    fn is_warm(&self) -> bool {
        self.acknowledged_at.is_some()
    }

    fn accepts_more(&self) -> bool {
        self.is_warm() || self.first.is_none()
    }

    #[inline]
    fn may_have_forgotten_producer(&self, now: Now) -> bool {
        let is_old = |timestamp| {
            now.time.as_millisecond().saturating_sub(timestamp) > PRODUCER_REMEMBERED_MS
        };
        let is_long_ago = |at| now.instant.saturating_duration_since(at) >= IDLE_AFTER;
        self.in_flight == 0
            && self.last_timestamp.is_none_or(is_old)
            && self.acknowledged_at.is_some_and(is_long_ago)
    }

    fn stalled_since(&self, now: Instant) -> Option<Instant> {
        self.since
            .filter(|since| now.saturating_duration_since(*since) >= STALLED_AFTER)
    }
}

/// A partition whose records are not acknowledged.
pub struct StalledPartition<'a> {
    pub partition: usize,
    pub since: Instant,
    pub health: Option<&'a Health>,
}

#[derive(Debug)]
pub struct Partitions {
    partitions: Vec<Partition>,
    /// Where records without a key go, and since when.
    sticky: Option<(usize, Instant)>,
}

impl Default for Partitions {
    /// Assumes one partition, until metadata gives their number.
    fn default() -> Self {
        Partitions {
            partitions: vec![Partition::default()],
            sticky: None,
        }
    }
}

impl Partitions {
    pub fn count(&self) -> usize {
        self.partitions.len()
    }

    /// Sets the number of partitions, and the health of each.
    pub fn describe(&mut self, count: usize, health: Vec<Health>) {
        self.partitions.resize(count.max(1), Partition::default());
        let mut health = health.into_iter();
        for partition in &mut self.partitions {
            partition.health = health.next();
        }
    }

    /// Chooses the partition of a record without a key. The choice holds for `linger`, so that batches
    /// fill. It prefers a partition that accepts records. `min_in_sync` is the topic's
    /// `min.insync.replicas`.
    pub fn choose(&mut self, now: Instant, linger: Duration, min_in_sync: Option<usize>) -> usize {
        // The arrays compare in this order, so the worst drawback comes first.
        let drawbacks = |number: &usize| {
            let partition = &self.partitions[*number];
            let health = partition.health.as_ref();
            [
                health.is_some_and(|health| health.is_unavailable(min_in_sync)),
                partition.stalled_since(now).is_some(),
                !partition.accepts_more(),
            ]
        };
        let is_fine = |number: &usize| drawbacks(number) == [false; 3];
        let count = self.count();
        let first = match self.sticky.filter(|(last, _)| *last < count) {
            Some((last, at)) if now.saturating_duration_since(at) < linger && is_fine(&last) => {
                return last;
            }
            Some((last, _)) => last + 1,
            None => 0,
        };
        let rotation = (first..count).chain(0..first);
        let fine = rotation.clone().find(is_fine);
        let chosen = fine.or_else(|| rotation.min_by_key(drawbacks)).unwrap_or(0);
        self.sticky = Some((chosen, now));
        chosen
    }

    /// Returns when a partition was last chosen for records without a key.
    pub fn chosen_at(&self) -> Option<Instant> {
        self.sticky.map(|(_, at)| at)
    }

    /// Returns whether the main producer may get one more record for this partition.
    pub fn accepts_more(&self, partition: usize) -> bool {
        let partition = self.partitions.get(partition);
        partition.is_none_or(Partition::accepts_more)
    }

    pub fn is_warm(&self, partition: usize) -> bool {
        self.partitions
            .get(partition)
            .is_some_and(Partition::is_warm)
    }

    /// Makes the partition cold if it is idle, and its last record's timestamp is old.
    #[inline]
    pub fn cool_if_forgotten(&mut self, partition: usize, now: Now) {
        if let Some(partition) = self.partitions.get_mut(partition)
            && partition.may_have_forgotten_producer(now)
        {
            partition.acknowledged_at = None;
        }
    }

    /// Notes the timestamp of a record that was accepted for the main producer. One in the future counts
    /// as the present time, which a topic with `LogAppendTime` stores instead.
    #[inline]
    pub fn set_last_timestamp(&mut self, partition: usize, now: Now, timestamp: i64) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.last_timestamp = Some(timestamp.min(now.time.as_millisecond()));
        }
    }

    /// Returns the address of each partition's leader.
    pub fn leaders(&self) -> impl Iterator<Item = &str> {
        self.partitions.iter().map(Partition::leader)
    }

    /// Returns the member of the pool that sends the partition's records. The first call chooses it.
    #[inline]
    pub fn pool_member(&mut self, partition: usize, assignment: &mut MemberAssignment) -> usize {
        let partition = &mut self.partitions[partition];
        let member = partition
            .member
            .unwrap_or_else(|| assignment.next_member(partition.leader()));
        *partition.member.insert(member)
    }

    /// Clears the assignment of partitions to members, for a new pool.
    pub fn forget_members(&mut self) {
        for partition in &mut self.partitions {
            partition.member = None;
        }
    }

    /// Counts a record that the sink has accepted.
    pub fn on_accepted(&mut self, partition: usize, now: Instant) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.in_flight += 1;
            partition.since.get_or_insert(now);
        }
    }

    /// Counts a delivery report. Only an acknowledgement ends a stall.
    pub fn on_report(&mut self, partition: usize, now: Instant, is_acknowledged: bool) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.in_flight = partition.in_flight.saturating_sub(1);
            if is_acknowledged {
                partition.since = Some(now);
                partition.is_stall_interrupted = false;
            } else {
                partition.is_stall_interrupted |= partition.stalled_since(now).is_some();
                partition.last_timestamp = None;
            }
            partition.since.take_if(|_| partition.in_flight == 0);
        }
    }

    /// Notes that the main producer has taken a record.
    pub fn on_enqueued(&mut self, partition: usize, seq: Seq) {
        if let Some(partition) = self.partitions.get_mut(partition)
            && !partition.is_warm()
        {
            partition.first = Some(seq);
        }
    }

    /// Notes that a record of the main producer was acknowledged, which warms its partition.
    pub fn on_acknowledged(&mut self, partition: usize, now: Instant, seq: Seq) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.acknowledged_at = Some(now);
            partition.first.take_if(|first| *first == seq);
        }
    }

    /// Notes the offset of an acknowledged record, and returns that of the one before.
    #[inline]
    pub fn replace_last_offset(&mut self, partition: usize, offset: i64) -> Option<i64> {
        self.partitions
            .get_mut(partition)?
            .last_offset
            .replace(offset)
    }

    /// Notes that a record of the main producer has failed, and will be sent again.
    pub fn on_failed(&mut self, partition: usize, seq: Seq) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.failed = Some(partition.failed.map_or(seq, |known| known.min(seq)));
        }
    }

    /// Returns whether an earlier record of this partition has failed.
    pub fn is_behind_failure(&self, partition: usize, seq: Seq) -> bool {
        let failed = self.partitions.get(partition).and_then(|p| p.failed);
        failed.is_some_and(|failed| failed < seq)
    }

    /// Returns the partition that has been stalled for longest.
    pub fn stall(&self, now: Instant) -> Option<StalledPartition<'_>> {
        let partitions = self.partitions.iter().enumerate();
        let stalls = partitions.filter_map(|(number, partition)| {
            Some(StalledPartition {
                partition: number,
                since: partition.stalled_since(now)?,
                health: partition.health.as_ref(),
            })
        });
        stalls.min_by_key(|stall| stall.since)
    }

    /// Returns the pool's member and the leader of each stalled partition that could take records.
    pub fn stalled_members(
        &self,
        now: Instant,
        min_in_sync: Option<usize>,
    ) -> impl Iterator<Item = (usize, &str)> {
        self.partitions.iter().filter_map(move |partition| {
            partition.stalled_since(now)?;
            let is_available = !partition.health.as_ref()?.is_unavailable(min_in_sync);
            is_available.then_some((partition.member?, partition.leader()))
        })
    }

    /// Returns the leader of each stalled partition.
    pub fn stalled_leaders(&self, now: Instant) -> impl Iterator<Item = &str> {
        let partitions = self.partitions.iter();
        let stalled = partitions.filter(move |it| it.stalled_since(now).is_some());
        stalled.map(Partition::leader)
    }

    /// Returns the known leader of each partition that has just acknowledged a record of the main producer.
    pub fn acknowledging_leaders(&self, now: Instant) -> impl Iterator<Item = &str> {
        let is_recent = move |at| now.saturating_duration_since(at) < JUST_ACKNOWLEDGED;
        let partitions = self.partitions.iter();
        let recent = partitions.filter(move |it| it.acknowledged_at.is_some_and(is_recent));
        recent.map(Partition::leader).filter(|it| !it.is_empty())
    }

    pub fn has_interrupted_stall(&self) -> bool {
        self.partitions.iter().any(|one| one.is_stall_interrupted)
    }

    /// Makes all partitions cold, for a new producer.
    pub fn cool(&mut self) {
        for partition in &mut self.partitions {
            partition.acknowledged_at = None;
        }
    }

    /// Forgets the records in flight, whose reports are not awaited any more.
    pub fn forget_in_flight(&mut self, now: Instant) {
        for partition in &mut self.partitions {
            partition.is_stall_interrupted |= partition.stalled_since(now).is_some();
            partition.in_flight = 0;
            partition.since = None;
        }
    }

    /// Forgets first and failed records, for a new producer or a new stream.
    pub fn forget_records(&mut self) {
        for partition in &mut self.partitions {
            partition.first = None;
            partition.failed = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::sink::kafka::partition_health::tests::health;

    #[test]
    fn one_record_goes_alone_until_its_partition_has_acknowledged_one() {
        let mut partitions = Partitions::default();
        partitions.describe(2, Vec::new());
        partitions.on_enqueued(0, Seq(1));
        assert!(!partitions.accepts_more(0) && partitions.accepts_more(1));
        partitions.on_acknowledged(0, Instant::now(), Seq(1));
        partitions.on_enqueued(0, Seq(2));
        assert!(partitions.accepts_more(0));
        partitions.cool();
        partitions.on_enqueued(0, Seq(3));
        assert!(!partitions.accepts_more(0));
        partitions.describe(3, Vec::new());
        partitions.on_enqueued(2, Seq(4));
        assert!(!partitions.accepts_more(2), "an added one is cold");
    }

    #[test]
    fn a_partition_that_another_record_warmed_and_time_cooled_is_not_blocked() {
        let mut partitions = Partitions::default();
        partitions.on_enqueued(0, Seq(1));
        partitions.on_acknowledged(0, Instant::now(), Seq(2));
        partitions.on_acknowledged(0, Instant::now(), Seq(1));
        partitions.cool();
        assert!(partitions.accepts_more(0));
    }

    #[test]
    fn records_without_a_key_go_round_robin_to_the_partitions_that_accept_them() {
        let start = Instant::now();
        let choose = |partitions: &mut Partitions, millis: u64| {
            let now = start + Duration::from_millis(millis);
            partitions.choose(now, Duration::from_millis(10), Some(2))
        };
        let mut partitions = Partitions::default();
        partitions.describe(5, [2, 0, 2, 1, 2].map(health).into());
        let chosen = [0, 9, 10, 20, 30].map(|at| choose(&mut partitions, at));
        assert_eq!(chosen, [0, 0, 2, 4, 0]);
        // One has its first record in flight, and one is stalled.
        partitions.on_enqueued(0, Seq(1));
        partitions.on_accepted(2, start);
        let chosen = [3000, 3010].map(|at| choose(&mut partitions, at));
        assert_eq!(chosen, [4, 4]);
        partitions.on_enqueued(4, Seq(2));
        assert_eq!(choose(&mut partitions, 3011), 0, "its wait is short");
    }

    #[test]
    fn a_partition_is_stalled_while_it_reports_nothing() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut partitions = Partitions::default();
        partitions.on_accepted(0, at(0));
        partitions.on_accepted(0, at(1));
        assert_eq!(partitions.stall(at(2)).map(|s| s.since), Some(at(0)));
        partitions.on_report(0, at(3), true);
        assert!(partitions.stall(at(4)).is_none() && partitions.stall(at(5)).is_some());
        partitions.on_report(0, at(6), true);
        assert!(partitions.stall(at(100)).is_none());
    }

    #[test]
    fn a_purge_ends_no_stall() {
        let (start, mut partitions) = (Instant::now(), Partitions::default());
        let later = start + STALLED_AFTER;
        (0..2).for_each(|_| partitions.on_accepted(0, start));
        partitions.on_report(0, later, false);
        assert!(partitions.stall(later).is_some());
        partitions.on_report(0, later, false);
        assert!(partitions.has_interrupted_stall());
        partitions.on_accepted(0, later);
        partitions.on_report(0, later, true);
        assert!(!partitions.has_interrupted_stall());
    }
}
