//! One topic, as the sink sees it: whether it takes a record now, which partition gets the record, and
//! how many records are in flight. The methods that `KafkaSink::send` and `KafkaSink::on_delivery`
//! call come first, in that order.
//!
//! A check that fails returns the [`Offer`] with which the sink answers the dispatcher. `LaneBusy`
//! means that the topic's rows wait in their queue, its *lane*, and are offered again later.
//!
//! Ordinary records go in batches through the *main producer*. A record that a broker may refuse is
//! sent alone through the *probe producer*, and is then called a *probe*.
//!
//! # Invariants
//!
//! - While a probe is in flight, it is the topic's only record in flight.
//! - The number of partitions changes only while no record is in flight, because it moves keys.

mod resizing;
pub mod status;

use std::time::{Duration, Instant};

use self::{
    resizing::Resizing,
    status::{TopicMetadata, TopicState, TopicStatus},
};
use super::{
    DeliveryOutcome, DeliveryReport, ProducerRole, UNCONFIRMED,
    error_code::Code,
    in_flight::ReportedRecord,
    partition_health::Health,
    partitioner::Partitioner,
    partitions::{Partitions, StalledPartition},
    pool::MemberAssignment,
    probe::{Probe, Probing},
    topic_settings::SettingsCache,
};
use crate::{
    core::{
        clock::Now,
        ledger::Seq,
        record::mapper::Record,
        sink::{Fault, LaneId, Offer, Ticket},
    },
    fault,
};

#[derive(Debug)]
pub struct Topic {
    name: Box<str>,
    /// The topic's id in the newest metadata that had one.
    id: Option<Box<str>>,
    /// Whether the topic exists and may be written to.
    status: TopicStatus,
    /// The topic's configuration in Kafka, such as its size limit.
    settings: SettingsCache,
    partitions: Partitions,
    /// A new number of partitions, until it takes effect.
    resizing: Resizing,
    /// The probe in flight, and which records the brokers have refused lately.
    probing: Probing,
    /// How many records were accepted for the main producer and have no delivery report yet.
    in_main: usize,
    /// When the last record was accepted for the main producer.
    last_accepted_at: Option<Instant>,
}

impl Topic {
    pub fn new(name: &str) -> Self {
        Topic {
            name: name.into(),
            id: None,
            status: TopicStatus::default(),
            settings: SettingsCache::default(),
            partitions: Partitions::default(),
            resizing: Resizing::default(),
            probing: Probing::default(),
            in_main: 0,
            last_accepted_at: None,
        }
    }

    // Sending a record.

    /// Returns false while the topic takes no record at all.
    pub fn is_ready(&self) -> bool {
        self.status.is_open() && !self.settings.is_awaited() && !self.probing.is_busy()
    }

    /// Fails if the topic is missing, or refuses all records.
    #[inline]
    pub fn reject_if_closed(&self) -> Result<(), Offer> {
        if self.status.is_closed() {
            return Err(Offer::LaneChanged(self.status.lane_state()));
        }
        Ok(())
    }

    /// Lets a new number of partitions take effect, or makes the lane wait until no record is in
    /// flight. A stalled partition would prolong that wait for all others, so then the old number stays.
    #[inline]
    pub fn wait_if_resizing(&mut self, now: Instant) -> Result<(), Offer> {
        if self.resizing.pending_count().is_none() {
            return Ok(());
        }
        if !self.has_records() {
            self.resizing.apply(&mut self.partitions);
        } else if self.stalled_partition(now).is_none() {
            return Err(Offer::LaneBusy);
        }
        Ok(())
    }

    /// Chooses the producer of a record, or makes the lane wait for an answer or a delivery report.
    /// `isolate` says that the record has failed before.
    #[inline]
    pub fn choose_producer(
        &self,
        now: Instant,
        record: &Record<'_>,
        isolate: bool,
    ) -> Result<ProducerRole, Offer> {
        if !self.status.is_open() || self.settings.is_awaited() {
            return Err(Offer::LaneBusy);
        }
        // A refusal in the main producer would end it, and delay all topics.
        let may_be_refused =
            isolate || self.status.is_on_trial() || self.probing.resembles_refused(now, record);
        if !may_be_refused && !self.probing.is_busy() {
            Ok(ProducerRole::Main)
        } else if may_be_refused && (!self.has_records() || fault!(AloneInCompany)) {
            Ok(ProducerRole::Probe)
        } else {
            Err(Offer::LaneBusy)
        }
    }

    /// Checks that the partition which a row names in a column exists. Only fresh metadata refuses the
    /// row, because the topic may have more partitions by now.
    pub fn require_partition(&mut self, now: Instant, named: i32) -> Result<(), Offer> {
        let count = self.partitions.count();
        if usize::try_from(named).is_ok_and(|named| named < count) {
            return Ok(());
        }
        if self.resizing.pending_count().is_some() {
            return Err(Offer::LaneBusy);
        }
        if !self.resizing.is_count_fresh(now) {
            return Err(Offer::LaneChanged(
                self.status.close(now, TopicState::Unasked),
            ));
        }
        let text = format!(
            "its column gives partition {named}, but its topic has {count} partitions, numbered from 0"
        );
        let fault = Fault::event(Code::UnknownPartition.name(), text);
        Err(Offer::Refused(Box::new(fault)))
    }

    /// Returns the partition that the row names or that its key hashes to, or `None` if any will do.
    #[inline]
    pub fn partition_of(
        &self,
        partitioner: Partitioner,
        key: Option<&[u8]>,
        named: Option<i32>,
    ) -> Option<usize> {
        match named {
            Some(partition) => usize::try_from(partition).ok(),
            None => partitioner.partition(key, self.partitions.count()),
        }
    }

    /// Chooses a healthy partition for a record that may go to any. The choice holds for `linger`.
    pub fn choose_any_partition(&mut self, now: Instant, linger: Duration) -> usize {
        self.partitions
            .choose(now, linger, self.settings.min_in_sync())
    }

    /// Makes a dead letter that exceeds the known size limit wait for fresh settings, because an
    /// operator may have raised the limit before the replay.
    pub fn wait_if_limit_may_have_risen(
        &mut self,
        now: Instant,
        record: &Record<'_>,
    ) -> Result<(), Offer> {
        if self.settings.limit().is_below(record.size()) && self.settings.await_if_old(now) {
            return Err(Offer::LaneBusy);
        }
        Ok(())
    }

    /// Makes a partition cold if its broker may have forgotten the main producer.
    #[inline]
    pub fn cool_if_forgotten(&mut self, now: Now, partition: usize) {
        if !fault!(TrustOldTimestamps) {
            self.partitions.cool_if_forgotten(partition, now);
        }
    }

    /// Returns whether the partition is *warm*: it has acknowledged a record of the main producer.
    #[inline]
    pub fn is_warm(&self, partition: usize) -> bool {
        self.partitions.is_warm(partition)
    }

    /// Returns whether the main producer may get one more record for this partition. Kafka keeps the
    /// order of several batches only for a warm partition, so any other has one record in flight.
    #[inline]
    pub fn accepts_more(&self, partition: usize) -> bool {
        self.partitions.accepts_more(partition) || fault!(TrustBrokers)
    }

    /// Returns which producer sends this partition's records, if the main one is a pool of several.
    #[inline]
    pub fn pool_member(&mut self, partition: usize, assignment: &mut MemberAssignment) -> usize {
        self.partitions.pool_member(partition, assignment)
    }

    /// Notes that the main producer has taken a record.
    #[inline]
    pub fn on_enqueued(&mut self, partition: usize, seq: Seq) {
        self.partitions.on_enqueued(partition, seq);
    }

    /// Counts a record for the main producer, which may get it only later.
    #[inline]
    pub fn on_accepted(&mut self, now: Instant, partition: usize, seq: Seq) {
        debug_assert!(!self.probing.is_busy(), "{seq:?} would pass a probe");
        self.in_main += 1;
        self.last_accepted_at = Some(now);
        self.partitions.on_accepted(partition, now);
    }

    /// Notes the timestamp of that record, by which its broker will forget the producer.
    #[inline]
    pub fn set_last_timestamp(&mut self, now: Now, partition: usize, timestamp: i64) {
        self.partitions
            .set_last_timestamp(partition, now, timestamp);
    }

    /// Counts a record that was sent alone.
    pub fn on_probe_sent(
        &mut self,
        now: Instant,
        partition: usize,
        record: &Record<'_>,
        ticket: Ticket<'_>,
    ) {
        self.probing.begin(now, record, ticket.is_redelivery);
        self.partitions.on_accepted(partition, now);
    }

    // Reading its delivery report.

    /// Counts a delivery report, whatever its outcome. Returns the probe, if the record was one.
    #[inline]
    pub fn on_report(&mut self, now: Instant, delivery: DeliveryReport) -> Option<Probe> {
        let is_acknowledged = delivery.outcome == DeliveryOutcome::Delivered;
        self.partitions
            .on_report(index(delivery.partition), now, is_acknowledged);
        match delivery.source {
            ProducerRole::Main => {
                self.in_main -= 1;
                None
            }
            ProducerRole::Probe => self.probing.finish(is_acknowledged),
        }
    }

    /// Returns the outcome that counts, and remembers a failure. A record that has overtaken a failed
    /// one of its partition fails too. Otherwise only the older one would be sent again, and would be
    /// the last of its key.
    #[inline]
    pub fn outcome_in_order(
        &mut self,
        delivery: DeliveryReport,
        record: ReportedRecord,
    ) -> DeliveryOutcome {
        // A probe was alone, so it has overtaken nothing.
        if delivery.source == ProducerRole::Probe {
            return delivery.outcome;
        }
        let partition = index(delivery.partition);
        let outcome = planted_outcome(delivery).unwrap_or(delivery.outcome);
        if outcome == DeliveryOutcome::Delivered {
            let has_overtaken = self.partitions.is_behind_failure(partition, delivery.seq);
            if has_overtaken && !fault!(SettleBehindFailure) {
                return UNCONFIRMED;
            }
        } else if !record.is_of_earlier_stream {
            self.partitions.on_failed(partition, delivery.seq);
        }
        outcome
    }

    /// Notes that a partition has acknowledged a record.
    #[inline]
    pub fn on_acknowledged(&mut self, now: Instant, delivery: DeliveryReport) {
        self.probing.mark_available(delivery.partition);
        // A topic that is replaced quickly refuses no record, but its offsets begin again.
        let last_offset = self
            .partitions
            .replace_last_offset(index(delivery.partition), delivery.offset);
        if last_offset >= Some(delivery.offset) {
            self.status.doubt();
        }
        if delivery.source == ProducerRole::Main {
            self.partitions
                .on_acknowledged(index(delivery.partition), now, delivery.seq);
        }
    }

    // Changes of the metadata, the producer and the stream.

    /// Applies the result of a request for metadata. Returns whether it decides the topic's state.
    pub fn on_metadata(&mut self, now: Instant, answer: Option<TopicMetadata>) -> bool {
        self.status.on_request_ended(now);
        let Some(answer) = answer else {
            return false;
        };
        let decides_state = self.status.on_metadata(now, &answer);
        if answer.partitions > 0 {
            let has_records = self.has_records();
            self.resizing
                .on_metadata(now, answer, &mut self.partitions, has_records);
            // The topic's `min.insync.replicas` may explain why a partition acknowledges nothing.
            let health = self.stalled_partition(now).and_then(|stall| stall.health);
            if health.is_some_and(Health::is_under_replicated) {
                self.settings.want_if_old(now);
            }
        }
        decides_state
    }

    /// Notes the topic's id. Returns true if it had another one, and so was deleted and created again.
    /// Its records then wait for the new settings.
    pub fn replace_id(&mut self, id: &str) -> bool {
        let is_new_topic = self.id.replace(id.into()).is_some_and(|old| *old != *id);
        if is_new_topic {
            self.settings = SettingsCache::default();
            self.probing.forget_refused_keyless();
        }
        is_new_topic
    }

    /// Makes all partitions cold. Also has the settings fetched again, which may have changed.
    pub fn on_new_producer(&mut self) {
        self.partitions.cool();
        self.settings.want();
        self.partitions.forget_records();
        self.partitions.forget_members();
    }

    /// Forgets the records of a transactional producer that is fenced, and so can deliver no more.
    pub fn on_fenced(&mut self, now: Instant) {
        self.in_main = 0;
        self.probing.finish(false);
        self.partitions.forget_in_flight(now);
        self.on_new_producer();
    }

    pub fn on_new_stream(&mut self) {
        self.partitions.forget_records();
        self.probing.on_new_stream();
    }

    // What the modules for rare cases read.

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn status(&self) -> &TopicStatus {
        &self.status
    }

    pub fn status_mut(&mut self) -> &mut TopicStatus {
        &mut self.status
    }

    pub fn settings(&self) -> &SettingsCache {
        &self.settings
    }

    pub fn settings_mut(&mut self) -> &mut SettingsCache {
        &mut self.settings
    }

    pub fn probing(&self) -> &Probing {
        &self.probing
    }

    pub fn probing_mut(&mut self) -> &mut Probing {
        &mut self.probing
    }

    pub fn partitions(&self) -> &Partitions {
        &self.partitions
    }

    pub fn resizing(&self) -> &Resizing {
        &self.resizing
    }

    pub fn last_accepted_at(&self) -> Option<Instant> {
        self.last_accepted_at
    }

    /// Returns whether any record of this topic is in flight.
    pub fn has_records(&self) -> bool {
        self.in_main > 0 || self.probing.is_busy()
    }

    /// Returns the address of each partition's leader, or none unless the topic is open.
    pub fn leaders(&self) -> impl Iterator<Item = &str> {
        let leaders = self.status.is_open().then(|| self.partitions.leaders());
        leaders.into_iter().flatten()
    }

    /// Returns the partition whose records have waited longest, if one has acknowledged none for a while.
    pub fn stalled_partition(&self, now: Instant) -> Option<StalledPartition<'_>> {
        self.has_records().then(|| self.partitions.stall(now))?
    }
}

/// Pairs each topic with its lane.
pub fn by_lane(topics: &[Topic]) -> impl Iterator<Item = (LaneId, &Topic)> {
    (0..).map(LaneId::new).zip(topics)
}

/// Converts a report's partition into an index. An unknown partition, -1, matches none of the topic's.
#[inline]
fn index(partition: i32) -> usize {
    usize::try_from(partition).unwrap_or(usize::MAX)
}

/// A planted fault, which the simulator must find: a success without an offset counts as delivered.
#[inline]
fn planted_outcome(delivery: DeliveryReport) -> Option<DeliveryOutcome> {
    (fault!(TrustImplied) && delivery.outcome == UNCONFIRMED).then_some(DeliveryOutcome::Delivered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::sink::LaneState;

    #[test]
    fn a_topic_lacks_a_partition_only_by_fresh_metadata() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut topic = Topic::new("t");
        topic.on_metadata(at(100), Some(TopicMetadata::new(TopicState::Open, 2)));
        assert_eq!(topic.require_partition(at(9000), 1), Ok(()));
        let refused = topic.require_partition(at(101), 2);
        assert!(matches!(refused, Err(Offer::Refused(_))), "{refused:?}");
        let unknown = Offer::LaneChanged(LaneState::Unknown);
        assert_eq!(topic.require_partition(at(9000), 2), Err(unknown));
        topic.on_metadata(at(9001), Some(TopicMetadata::new(TopicState::Open, 3)));
        assert_eq!(topic.require_partition(at(9001), 2), Ok(()));
    }
}
