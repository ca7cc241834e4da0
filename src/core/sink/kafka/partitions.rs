//! The partitions of one topic: which are warm, which are stalled, and which gets the next record
//! without a key.
//!
//! A broker accepts any first sequence number from an unknown producer. So if a producer's first batch of
//! a partition is refused, the next one, already in flight, is appended and overtakes it. Until a partition has
//! acknowledged a record of the producer (it is warm), only one record is in flight there.

use std::time::{Duration, Instant};

use super::{partition_health::Health, pool::Turns};
use crate::core::ledger::Seq;

/// A partition that has records in flight and acknowledges none for so long is stalled.
pub const STALLED_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
struct Partition {
    warm: bool,
    /// The only record in flight while the partition is cold.
    first: Option<Seq>,
    /// The earliest record that the present main producer did not deliver.
    failed: Option<Seq>,
    /// Its records in either producer.
    in_flight: usize,
    /// Since when they wait for its next acknowledgement.
    since: Option<Instant>,
    /// A record failed or was purged during a stall, and none was acknowledged since.
    is_stall_interrupted: bool,
    health: Option<Health>,
    /// Which member of the present pool sends its records.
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

    fn accepts_more(&self) -> bool {
        self.warm || self.first.is_none()
    }

    fn stalled_since(&self, now: Instant) -> Option<Instant> {
        self.since
            .filter(|since| now.saturating_duration_since(*since) >= STALLED_AFTER)
    }
}

/// A partition whose records are not acknowledged.
pub struct Stall<'a> {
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
    /// One, until the brokers say how many there are.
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

    /// The brokers said how many there are, and how each is.
    pub fn describe(&mut self, count: usize, health: Vec<Health>) {
        self.partitions.resize(count.max(1), Partition::default());
        let mut health = health.into_iter();
        for partition in &mut self.partitions {
            partition.health = health.next();
        }
    }

    /// The partition of a record without a key. It stays the same for `linger`, so that batches fill, and is one that
    /// accepts records, if any does. `needed`: the topic's `min.insync.replicas`.
    pub fn choose(&mut self, now: Instant, linger: Duration, needed: Option<usize>) -> usize {
        let drawbacks = |number: &usize| {
            let partition = &self.partitions[*number];
            let health = partition.health.as_ref();
            [
                health.is_some_and(|health| health.is_unavailable(needed)),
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
        let turn = (first..count).chain(0..first);
        let fine = turn.clone().find(is_fine);
        let chosen = fine.or_else(|| turn.min_by_key(drawbacks)).unwrap_or(0);
        self.sticky = Some((chosen, now));
        chosen
    }

    /// When a partition was last chosen for records without a key.
    pub fn chosen_at(&self) -> Option<Instant> {
        self.sticky.map(|(_, at)| at)
    }

    /// One more record may go into the main producer.
    pub fn accepts_more(&self, partition: usize) -> bool {
        let partition = self.partitions.get(partition);
        partition.is_none_or(Partition::accepts_more)
    }

    pub fn is_warm(&self, partition: usize) -> bool {
        self.partitions.get(partition).is_some_and(|one| one.warm)
    }

    /// Returns the address of each partition's leader.
    pub fn leaders(&self) -> impl Iterator<Item = &str> {
        self.partitions.iter().map(Partition::leader)
    }

    /// Returns the member of the pool that sends the partition's records. The first call chooses it.
    #[inline]
    pub fn member(&mut self, partition: usize, turns: &mut Turns) -> usize {
        let partition = &mut self.partitions[partition];
        let member = partition
            .member
            .unwrap_or_else(|| turns.next_member(partition.leader()));
        *partition.member.insert(member)
    }

    /// Clears the assignment of partitions to members, for a new pool.
    pub fn forget_members(&mut self) {
        for partition in &mut self.partitions {
            partition.member = None;
        }
    }

    /// A record was accepted for either producer.
    pub fn sent(&mut self, partition: usize, now: Instant) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.in_flight += 1;
            partition.since.get_or_insert(now);
        }
    }

    /// Either producer reported one. Only an acknowledgement ends a stall.
    pub fn reported(&mut self, partition: usize, now: Instant, is_acknowledged: bool) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.in_flight = partition.in_flight.saturating_sub(1);
            if is_acknowledged {
                (partition.since, partition.is_stall_interrupted) = (Some(now), false);
            } else {
                partition.is_stall_interrupted |= partition.stalled_since(now).is_some();
            }
            partition.since.take_if(|_| partition.in_flight == 0);
        }
    }

    /// A record went into the main producer.
    pub fn enqueued(&mut self, partition: usize, seq: Seq) {
        if let Some(partition) = self.partitions.get_mut(partition)
            && !partition.warm
        {
            partition.first = Some(seq);
        }
    }

    /// The main producer delivered one.
    pub fn delivered(&mut self, partition: usize, seq: Seq) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.warm = true;
            partition.first.take_if(|first| *first == seq);
        }
    }

    /// The main producer did not deliver one, and ends.
    pub fn failed(&mut self, partition: usize, seq: Seq) {
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.failed = Some(partition.failed.map_or(seq, |known| known.min(seq)));
        }
    }

    /// An earlier record of its partition will be sent again.
    pub fn is_behind_failure(&self, partition: usize, seq: Seq) -> bool {
        let failed = self.partitions.get(partition).and_then(|p| p.failed);
        failed.is_some_and(|failed| failed < seq)
    }

    /// The partition that is stalled for longest.
    pub fn stall(&self, now: Instant) -> Option<Stall<'_>> {
        let partitions = self.partitions.iter().enumerate();
        let stalls = partitions.filter_map(|(number, partition)| {
            Some(Stall {
                partition: number,
                since: partition.stalled_since(now)?,
                health: partition.health.as_ref(),
            })
        });
        stalls.min_by_key(|stall| stall.since)
    }

    /// Returns the pool's member and the leader of each stalled partition that could take records. `needed`: the topic's
    /// `min.insync.replicas`.
    pub fn stalled_members(
        &self,
        now: Instant,
        needed: Option<usize>,
    ) -> impl Iterator<Item = (usize, &str)> {
        self.partitions.iter().filter_map(move |partition| {
            partition.stalled_since(now)?;
            let is_available = !partition.health.as_ref()?.is_unavailable(needed);
            is_available.then_some((partition.member?, partition.leader()))
        })
    }

    pub fn has_interrupted_stall(&self) -> bool {
        self.partitions.iter().any(|one| one.is_stall_interrupted)
    }

    /// Makes all partitions cold, as the brokers may not have the producer's state.
    pub fn cool(&mut self) {
        for partition in &mut self.partitions {
            partition.warm = false;
        }
    }

    /// Stops counting records whose reports are not awaited any more.
    pub fn forget_in_flight(&mut self, now: Instant) {
        for partition in &mut self.partitions {
            partition.is_stall_interrupted |= partition.stalled_since(now).is_some();
            (partition.in_flight, partition.since) = (0, None);
        }
    }

    /// Forgets first and failed records, for a new producer or a new stream.
    pub fn forget_records(&mut self) {
        for partition in &mut self.partitions {
            (partition.first, partition.failed) = (None, None);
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
        partitions.enqueued(0, Seq(1));
        assert!(!partitions.accepts_more(0) && partitions.accepts_more(1));
        partitions.delivered(0, Seq(1));
        partitions.enqueued(0, Seq(2));
        assert!(partitions.accepts_more(0));
        partitions.cool();
        partitions.enqueued(0, Seq(3));
        assert!(!partitions.accepts_more(0));
        partitions.describe(3, Vec::new());
        partitions.enqueued(2, Seq(4));
        assert!(!partitions.accepts_more(2), "an added one is cold");
    }

    #[test]
    fn a_partition_that_another_record_warmed_and_time_cooled_is_not_blocked() {
        let mut partitions = Partitions::default();
        partitions.enqueued(0, Seq(1));
        partitions.delivered(0, Seq(2));
        partitions.delivered(0, Seq(1));
        partitions.cool();
        assert!(partitions.accepts_more(0));
    }

    #[test]
    fn records_without_a_key_go_in_turn_to_the_partitions_that_accept_them() {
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
        partitions.enqueued(0, Seq(1));
        partitions.sent(2, start);
        let chosen = [3000, 3010].map(|at| choose(&mut partitions, at));
        assert_eq!(chosen, [4, 4]);
        partitions.enqueued(4, Seq(2));
        assert_eq!(choose(&mut partitions, 3011), 0, "its wait is short");
    }

    #[test]
    fn a_partition_is_stalled_while_it_reports_nothing() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut partitions = Partitions::default();
        partitions.sent(0, at(0));
        partitions.sent(0, at(1));
        assert_eq!(partitions.stall(at(2)).map(|s| s.since), Some(at(0)));
        partitions.reported(0, at(3), true);
        assert!(partitions.stall(at(4)).is_none() && partitions.stall(at(5)).is_some());
        partitions.reported(0, at(6), true);
        assert!(partitions.stall(at(100)).is_none());
    }

    #[test]
    fn a_purge_ends_no_stall() {
        let (start, mut partitions) = (Instant::now(), Partitions::default());
        let later = start + STALLED_AFTER;
        (0..2).for_each(|_| partitions.sent(0, start));
        partitions.reported(0, later, false);
        assert!(partitions.stall(later).is_some());
        partitions.reported(0, later, false);
        assert!(partitions.has_interrupted_stall());
        partitions.sent(0, later);
        partitions.reported(0, later, true);
        assert!(!partitions.has_interrupted_stall());
    }
}
