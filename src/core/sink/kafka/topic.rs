//! One topic: whether it takes records, and through which producer.
//!
//! | state | entered | records |
//! |---|---|---|
//! | `Unasked` | at first, and when a record finds no such topic or partition | wait for metadata |
//! | `Open` | by metadata | wait for the topic's settings, then go in batches; suspects are probed |
//! | `Missing` | by metadata | are not taken |
//! | `Denied`, `Unsupported` | by metadata or by a refused record | are not taken |
//! | `Open`, on trial | by metadata, [`TRIAL_AFTER`] a refusal that it does not explain | are probed until one is delivered |
//!
//! Metadata never closes an open topic, because a broker that has just started may not have it yet.
//!
//! The number of partitions changes only while none of the topic's records is in flight. Otherwise a
//! key's new records could reach a new partition before its older ones reach the old one.

use std::time::{Duration, Instant};

use super::{
    error_code::Code,
    partition_health::Health,
    partitioner::Partitioner,
    partitions::{self, Partitions, STALLED_AFTER},
    pool::Turns,
    probe::{self, Probe, Probing},
    producers::{DeliveryOutcome, DeliveryReport, ProducerRole, UNCONFIRMED},
    topic_settings::SettingsCache,
};
use crate::{
    core::{
        ledger::Seq,
        record::mapper::Record,
        sink::{
            Class, Closure, ClosureKind, Fault, LaneId, LaneState, Offer, Report, Stall, Ticket,
        },
    },
    fault,
};

/// How long a refusal that the metadata does not explain keeps its topic closed.
pub const TRIAL_AFTER: Duration = Duration::from_secs(30);

/// How long the brokers are asked about a closed topic that nothing waits for.
pub const FORGET_AFTER: Duration = Duration::from_secs(600);

/// How often metadata is fetched while records without a key flow, which avoid unhealthy partitions.
const HEALTH_MAX_AGE: Duration = Duration::from_secs(10);

/// How long metadata is proof that a partition does not exist.
const COUNT_MAX_AGE: Duration = Duration::from_secs(5);

/// A topic's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicMetadata {
    pub state: TopicState,
    /// The number of partitions; 0 if unknown.
    pub partitions: usize,
    /// For each partition, as far as known.
    pub health: Vec<Health>,
    /// Why a missing topic was not created.
    pub not_created: Option<&'static Closure>,
    /// Changes when the topic is created again. `None` if no broker has told one, which proves nothing.
    pub id: Option<String>,
}

impl TopicMetadata {
    pub fn new(state: TopicState, partitions: usize) -> Self {
        TopicMetadata {
            state,
            partitions,
            health: Vec::new(),
            not_created: None,
            id: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicState {
    /// The brokers have not answered yet.
    Unasked,
    Open,
    Missing,
    /// The login may not write to the topic, or may not even describe it.
    Denied,
    /// The topic's brokers do not take records of this format.
    Unsupported,
}

impl TopicState {
    /// Returns the state after a record failed with a code of [`Class::Setup`]. Only metadata can
    /// show that a topic is missing.
    pub fn after(code: Code) -> Self {
        match code {
            Code::TopicAuthorizationFailed => TopicState::Denied,
            Code::UnsupportedForMessageFormat | Code::UnsupportedCompressionType => {
                TopicState::Unsupported
            }
            _ => TopicState::Unasked,
        }
    }

    /// Returns whether the topic refuses records although it may exist.
    pub fn refuses_records(self) -> bool {
        matches!(self, TopicState::Denied | TopicState::Unsupported)
    }

    pub fn lane_state(self) -> LaneState {
        match self {
            TopicState::Unasked => LaneState::Unknown,
            TopicState::Open => LaneState::Open,
            TopicState::Missing => LaneState::Closed(&Closure {
                kind: ClosureKind::Missing,
                code: "UNKNOWN_TOPIC_OR_PARTITION",
                text: "the topic does not exist",
            }),
            TopicState::Denied => LaneState::Closed(&Closure {
                kind: ClosureKind::Denied,
                code: "TOPIC_AUTHORIZATION_FAILED",
                text: "not authorised to write to the topic",
            }),
            TopicState::Unsupported => LaneState::Closed(&Closure {
                kind: ClosureKind::Unsupported,
                code: "UNSUPPORTED_FOR_MESSAGE_FORMAT",
                text: "the topic's brokers refuse records of this format; the usual cause is compression: set \"compression.type\" in \
                       kafka.properties to \"none\" or to a type that they support",
            }),
        }
    }
}

#[derive(Debug)]
pub struct Topic {
    name: Box<str>,
    /// The last one that a broker has told.
    id: Option<Box<str>>,
    state: TopicState,
    /// When a refused record closed the topic. A delivery clears it, or metadata that explains it.
    refused_at: Option<Instant>,
    closed_since: Option<Instant>,
    not_created: Option<&'static Closure>,
    /// The state in the newest metadata. It does not close an open topic, but explains its stall.
    answered: TopicState,
    /// When the last request for metadata ended, with or without an answer.
    asked_at: Option<Instant>,
    /// The metadata is fetched again whatever its age.
    is_doubted: bool,
    /// When metadata last gave the number of partitions.
    counted_at: Option<Instant>,
    partitions: Partitions,
    /// Metadata with another number of partitions, until that number is used.
    resized: Option<TopicMetadata>,
    settings: SettingsCache,
    /// The topic's records in the main producer, those of earlier streams and staged ones included.
    in_main: usize,
    last_accepted_at: Option<Instant>,
    probing: Probing,
    /// The newest record of a batch that was refused for its size.
    oversized: Option<Seq>,
    /// A broker has refused a record without a key as invalid.
    has_refused_keyless: bool,
}

impl Topic {
    pub fn new(name: &str) -> Self {
        Topic {
            name: name.into(),
            id: None,
            state: TopicState::Unasked,
            refused_at: None,
            closed_since: None,
            not_created: None,
            answered: TopicState::Unasked,
            asked_at: None,
            is_doubted: false,
            counted_at: None,
            partitions: Partitions::default(),
            resized: None,
            settings: SettingsCache::default(),
            in_main: 0,
            last_accepted_at: None,
            probing: Probing::default(),
            oversized: None,
            has_refused_keyless: false,
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn settings(&self) -> &SettingsCache {
        &self.settings
    }

    pub fn settings_mut(&mut self) -> &mut SettingsCache {
        &mut self.settings
    }

    /// Returns whether a dead letter that exceeds the known size limit waits for a fresh one: an
    /// operator may have raised it before the replay.
    #[inline]
    pub fn awaits_raised_limit(
        &mut self,
        now: Instant,
        record: &Record<'_>,
        ticket: Ticket<'_>,
    ) -> bool {
        ticket.is_redelivery
            && self.settings.limit().is_below(record.size())
            && self.settings.renew(now)
    }

    /// Returns the report of a state that does not come from metadata.
    pub fn inferred_state(&self, lane: LaneId) -> Report {
        Report::Lane {
            lane,
            state: self.lane_state(),
            is_checked: false,
        }
    }

    /// Notes that a record was sent with its own time.
    #[inline]
    pub fn on_time_kept(&mut self, now: jiff::Timestamp, record: &Record<'_>) {
        if self
            .settings
            .relies_on_assumed_retention(now, record.timestamp)
        {
            tracing::warn!(
                topic = %self.name,
                "old events keep their timestamps, because the topic's retention cannot be read and is assumed to be 7 days. If it is \
                 shorter, Kafka can delete them before they are read: grant DescribeConfigs on the topic, as `walpost check` prints"
            );
        }
    }

    // The state.

    pub fn state(&self) -> TopicState {
        self.state
    }

    pub fn lane_state(&self) -> LaneState {
        if self.is_on_trial() {
            LaneState::Trial
        } else if let (TopicState::Missing, Some(why)) = (self.state, self.not_created) {
            LaneState::Closed(why)
        } else {
            self.state.lane_state()
        }
    }

    fn is_open(&self) -> bool {
        self.state == TopicState::Open
    }

    /// Returns whether the topic is open, and the newest metadata had it.
    pub fn is_listed(&self) -> bool {
        self.is_open() && self.answered == TopicState::Open
    }

    fn is_on_trial(&self) -> bool {
        self.is_open() && self.refused_at.is_some()
    }

    pub fn is_closed(&self) -> bool {
        !matches!(self.state, TopicState::Unasked | TopicState::Open)
    }

    pub fn is_long_closed(&self, now: Instant) -> bool {
        self.closed_since
            .is_some_and(|since| now.duration_since(since) >= FORGET_AFTER)
    }

    /// Treats the topic as a new one, which is asked about when its next event comes.
    pub fn forget_state(&mut self, now: Instant) {
        self.set_state(now, TopicState::Unasked);
    }

    fn set_state(&mut self, now: Instant, state: TopicState) {
        self.state = state;
        self.closed_since = self.is_closed().then(|| self.closed_since.unwrap_or(now));
    }

    /// Stops the topic's records until new metadata arrives, and returns the lane's state.
    pub fn close(&mut self, now: Instant, state: TopicState) -> LaneState {
        // Only metadata changes the state of a topic that refuses records.
        if !self.state.refuses_records() {
            if state.refuses_records() {
                self.refused_at = Some(now);
            }
            self.set_state(now, state);
        }
        self.lane_state()
    }

    /// Notes the id that a broker has told. Returns true if the topic had another one, and so was created again. Its records
    /// then wait for the new settings.
    pub fn replace_id(&mut self, id: &str) -> bool {
        let is_new_topic = self.id.replace(id.into()).is_some_and(|old| *old != *id);
        if is_new_topic {
            self.settings = SettingsCache::default();
            self.has_refused_keyless = false;
        }
        is_new_topic
    }

    /// Applies the result of a request for metadata. Returns whether it decides the topic's state.
    pub fn on_metadata(&mut self, now: Instant, answer: Option<TopicMetadata>) -> bool {
        self.asked_at = Some(now);
        self.is_doubted = false;
        let Some(answer) = answer else {
            return false;
        };
        self.not_created = answer.not_created;
        self.answered = answer.state;
        if answer.partitions > 0 {
            let count = if self.has_records() {
                self.partitions.count()
            } else {
                answer.partitions
            };
            self.resized = (count != answer.partitions).then(|| answer.clone());
            self.partitions.describe(count, answer.health);
            self.counted_at = Some(now);
            let health = self.stalled_partition(now).and_then(|stall| stall.health);
            // `min.insync.replicas` may explain the stall.
            if health.is_some_and(Health::is_under_replicated) {
                self.settings.want_if_old(now);
            }
        }
        if self.is_open() {
            return false;
        }
        if answer.state != TopicState::Open {
            self.refused_at = None;
        }
        let is_trial_due = |refused_at| now.duration_since(refused_at) >= TRIAL_AFTER;
        if self.refused_at.is_none_or(is_trial_due) {
            self.set_state(now, answer.state);
        }
        true
    }

    /// Returns whether the delivery of a probe has ended a trial.
    pub fn end_trial(&mut self) -> bool {
        self.refused_at.take().is_some() && self.is_open()
    }

    /// Returns whether an open topic's metadata is too old.
    pub fn needs_refresh(&self, now: Instant, max_age: Duration) -> bool {
        let Some(asked_at) = self.asked_at.filter(|_| self.is_open()) else {
            return false;
        };
        let age = now.duration_since(asked_at);
        self.is_doubted
            || age >= max_age
            || (age >= HEALTH_MAX_AGE && self.partitions.chosen_at() >= Some(asked_at))
            || (age >= STALLED_AFTER && self.stalled_partition(now).is_some())
    }

    pub fn doubt_metadata(&mut self) {
        self.is_doubted = true;
    }

    // Routing.

    /// Returns when the main producer last got a record of this topic.
    pub fn last_accepted_at(&self) -> Option<Instant> {
        self.last_accepted_at
    }

    pub fn is_ready(&self) -> bool {
        self.is_open() && !self.settings.is_awaited() && !self.probing.is_busy()
    }

    /// Returns the address of each partition's leader, if the topic takes records.
    pub fn leaders(&self) -> impl Iterator<Item = &str> {
        self.partitions.leaders().filter(|_| self.is_open())
    }

    /// Returns the newest number of partitions of an open topic, in use or not; otherwise 0.
    pub fn described_partitions(&self) -> usize {
        match &self.resized {
            _ if !self.is_open() => 0,
            Some(answer) => answer.partitions,
            None => self.partitions.count(),
        }
    }

    /// Returns whether the topic's only record in flight is a probe.
    pub fn is_probing(&self) -> bool {
        self.probing.is_busy()
    }

    pub fn has_records(&self) -> bool {
        self.in_main > 0 || self.probing.is_busy()
    }

    /// Applies a new number of partitions if no record is in flight. Returns false if new records
    /// must wait for that. During a stall they keep the old number instead, so that only the stalled
    /// partition's records wait.
    #[inline]
    pub fn resize(&mut self, now: Instant) -> bool {
        let is_idle = !self.has_records();
        if let Some(answer) = self.resized.take_if(|_| is_idle) {
            self.partitions.describe(answer.partitions, answer.health);
        }
        self.resized.is_none() || self.stalled_partition(now).is_some()
    }

    /// Chooses the producer of the next record; `None` if a report or an answer must come first.
    #[inline]
    pub fn source_for(
        &self,
        now: Instant,
        record: &Record<'_>,
        isolate: bool,
    ) -> Option<ProducerRole> {
        if !self.is_open() || self.settings.is_awaited() {
            return None;
        }
        // A refusal in the main producer would end it, and delay all topics.
        if isolate || self.is_on_trial() || self.probing.suspects(now, record) {
            let is_alone = !self.has_records() || fault!(AloneInCompany);
            is_alone.then_some(ProducerRole::Probe)
        } else {
            (!self.probing.is_busy()).then_some(ProducerRole::Main)
        }
    }

    /// Refuses a record without a key if a broker has refused one before, and fresh settings say that the topic is
    /// compacted. Either alone would be a guess.
    pub fn accept_without_key(&mut self, now: Instant) -> Result<(), Offer> {
        if !(self.is_open() && self.has_refused_keyless && self.settings.is_compacted()) {
            return Ok(());
        }
        if !fault!(RefuseByOldSettings) && self.settings.renew(now) {
            return Err(Offer::LaneBusy);
        }
        let code = Code::InvalidRecord;
        let fault = Fault::event(code.name(), code.explain(None));
        Err(Offer::Refused(Box::new(fault)))
    }

    /// Checks that the partition which a row names exists. Only fresh metadata refuses the row,
    /// because the topic may have more partitions by now.
    pub fn require_partition(&mut self, now: Instant, named: i32) -> Result<(), Offer> {
        let count = self.partitions.count();
        if usize::try_from(named).is_ok_and(|named| named < count) {
            return Ok(());
        }
        if self.resized.is_some() {
            return Err(Offer::LaneBusy);
        }
        let is_fresh = |at| now.duration_since(at) <= COUNT_MAX_AGE;
        if !self.counted_at.is_some_and(is_fresh) {
            return Err(Offer::LaneChanged(self.close(now, TopicState::Unasked)));
        }
        let text = format!(
            "its column gives partition {named}, but its topic has {count} partitions, numbered from 0"
        );
        let fault = Fault::event(Code::UnknownPartition.name(), text);
        Err(Offer::Refused(Box::new(fault)))
    }

    /// Returns the partition that the row names or that its key gives; `None` if any will do.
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

    /// Chooses the partition of a record that may go to any.
    pub fn choose_partition(&mut self, now: Instant, linger: Duration) -> usize {
        self.partitions
            .choose(now, linger, self.settings.min_in_sync())
    }

    /// Returns whether one more record for this partition may go into the main producer.
    #[inline]
    pub fn accepts_more(&self, partition: usize) -> bool {
        self.partitions.accepts_more(partition) || fault!(TrustBrokers)
    }

    #[inline]
    pub fn is_warm(&self, partition: usize) -> bool {
        self.partitions.is_warm(partition)
    }

    /// Returns the member of the pool that sends this partition's records.
    #[inline]
    pub fn member(&mut self, partition: usize, turns: &mut Turns) -> usize {
        self.partitions.member(partition, turns)
    }

    /// Returns whether a dead letter for this partition is deferred without a probe.
    pub fn defers(&self, now: Instant, partition: Option<usize>) -> bool {
        partition.is_some_and(|partition| self.probing.is_unavailable(now, partition))
    }

    // Records in flight.

    /// Counts a record for the main producer, which may be staged first.
    #[inline]
    pub fn on_accepted(&mut self, now: Instant, partition: usize, seq: Seq) {
        debug_assert!(!self.probing.is_busy(), "{seq:?} would pass a probe");
        self.in_main += 1;
        self.last_accepted_at = Some(now);
        self.partitions.sent(partition, now);
    }

    #[inline]
    pub fn on_enqueued(&mut self, partition: usize, seq: Seq) {
        self.partitions.enqueued(partition, seq);
    }

    pub fn on_probe_sent(
        &mut self,
        now: Instant,
        partition: usize,
        record: &Record<'_>,
        ticket: Ticket<'_>,
    ) {
        self.probing.begin(now, record, ticket.is_redelivery);
        self.partitions.sent(partition, now);
    }

    /// Counts a delivery report, and returns the probe that it ends.
    #[inline]
    pub fn on_report(&mut self, now: Instant, settled: DeliveryReport) -> Option<Probe> {
        let is_acknowledged = settled.outcome == DeliveryOutcome::Delivered;
        self.partitions
            .reported(index(settled.partition), now, is_acknowledged);
        match settled.source {
            ProducerRole::Main => {
                self.in_main -= 1;
                None
            }
            ProducerRole::Probe => self.probing.finish(is_acknowledged),
        }
    }

    /// Returns the outcome of a record of the main producer. One that arrived behind a failed record
    /// of its partition fails too: otherwise the repeated older event would be the last of its key.
    #[inline]
    pub fn keep_order(&mut self, settled: DeliveryReport, is_stale: bool) -> DeliveryOutcome {
        let (partition, seq) = (index(settled.partition), settled.seq);
        match settled.outcome {
            UNCONFIRMED if fault!(TrustImplied) => return DeliveryOutcome::Delivered,
            DeliveryOutcome::Failed(_) if !is_stale => self.partitions.failed(partition, seq),
            DeliveryOutcome::Delivered
                if self.partitions.is_behind_failure(partition, seq)
                    && !fault!(SettleBehindFailure) =>
            {
                return UNCONFIRMED;
            }
            _ => {}
        }
        settled.outcome
    }

    #[inline]
    pub fn on_delivered(&mut self, settled: DeliveryReport) {
        self.probing.on_delivered(settled.partition);
        if settled.source == ProducerRole::Main {
            self.partitions
                .delivered(index(settled.partition), settled.seq);
        }
    }

    /// Returns the fault with which a failed probe is refused; `None` if it is to be sent again.
    pub fn judge(
        &mut self,
        now: Instant,
        probe: Probe,
        partition: i32,
        code: Code,
    ) -> Option<Fault> {
        if code == Code::PurgeQueue && self.probing.on_purged(now, probe, partition) {
            return Some(probe::deferral());
        }
        if code.class() != Class::Event {
            return None;
        }
        self.probing.on_refused(now, probe, code);
        self.has_refused_keyless |= code == Code::InvalidRecord && !probe.has_key();
        if code.is_size() {
            // This record explains why its batch was too large.
            self.forget_oversized();
        }
        // A limit that the record fits was lowered since it was read.
        let limit = self.settings.limit();
        let text = code.explain(limit.known().filter(|_| limit.is_below(probe.batch_size())));
        Some(Fault::event(code.name(), text))
    }

    /// Returns whether the probe in flight is a dead letter that has waited too long.
    pub fn expire_probe(&mut self, now: Instant, is_down: bool) -> bool {
        self.probing.expire(now, is_down)
    }

    pub fn on_oversized_batch(&mut self, now: Instant, seq: Seq) {
        self.settings.want_if_old(now);
        self.oversized = self.oversized.max(Some(seq));
    }

    /// Returns whether this delivered probe is the last record of an oversized batch, and none of
    /// the others was too large.
    pub fn clears_oversized_batch(&mut self, seq: Seq) -> bool {
        self.oversized.take_if(|last| *last <= seq).is_some()
    }

    pub fn forget_oversized(&mut self) {
        self.oversized = None;
    }

    /// Limits each partition to one record in flight until one is acknowledged, as the brokers may
    /// not have the producer's state. Also fetches the settings again, which may have changed.
    pub fn cool(&mut self) {
        self.partitions.cool();
        self.settings.want();
    }

    pub fn on_new_producer(&mut self) {
        self.cool();
        self.partitions.forget_records();
        self.partitions.forget_members();
    }

    /// Forgets the records of a producer that is fenced, and so can deliver no more.
    pub fn on_fenced(&mut self, now: Instant) {
        self.in_main = 0;
        self.probing.finish(false);
        self.partitions.forget_in_flight(now);
        self.on_new_producer();
    }

    pub fn on_new_stream(&mut self) {
        self.partitions.forget_records();
        self.forget_oversized();
        self.probing.on_new_stream();
    }

    fn stalled_partition(&self, now: Instant) -> Option<partitions::Stall<'_>> {
        self.has_records().then(|| self.partitions.stall(now))?
    }

    /// Returns whether a partition is stalled, and is known to take no records or to have a leader that is away.
    pub fn has_unavailable_stall(&self, now: Instant) -> bool {
        let health = self.stalled_partition(now).and_then(|stall| stall.health);
        fault!(DeferWhenSlow)
            || health.is_some_and(|health| {
                health.is_unavailable(self.settings.min_in_sync())
                    || health
                        .leader
                        .as_ref()
                        .is_some_and(|it| it.failure.is_some())
            })
    }

    pub fn stalled_members(&self, now: Instant) -> impl Iterator<Item = (usize, &str)> {
        let stalls = || {
            self.partitions
                .stalled_members(now, self.settings.min_in_sync())
        };
        self.has_records().then(stalls).into_iter().flatten()
    }

    pub fn has_interrupted_stall(&self) -> bool {
        self.partitions.has_interrupted_stall()
    }

    /// Returns the stall of the partition that has acknowledged nothing for longest.
    pub fn stall(&self, now: Instant) -> Option<Stall> {
        let stall = self.stalled_partition(now)?;
        let health = stall.health.filter(|_| self.counted_at > Some(stall.since));
        let name = &self.name;
        let reason = match self.answered.lane_state() {
            LaneState::Closed(closure) => Some(format!("topic {name}: {}", closure.text)),
            _ => health.map(|health| {
                let reason = health.reason(self.settings.min_in_sync());
                format!("partition {} of topic {name}: {reason}", stall.partition)
            }),
        };
        let since = stall.since;
        Some(Stall { since, reason })
    }
}

/// Pairs each topic with its lane.
pub fn by_lane(topics: &[Topic]) -> impl Iterator<Item = (LaneId, &Topic)> {
    (0..).map(LaneId::new).zip(topics)
}

/// Converts a report's partition. An unknown one, -1, is none of the topic's.
#[inline]
fn index(partition: i32) -> usize {
    usize::try_from(partition).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn metadata_that_lacks_an_open_topic_explains_its_stall() {
        let start = Instant::now();
        let later = start + STALLED_AFTER;
        let mut topic = Topic::new("t");
        topic.on_metadata(start, Some(TopicMetadata::new(TopicState::Open, 1)));
        topic.on_accepted(start, 0, Seq(0));
        for (state, partitions, reason) in [
            (
                TopicState::Missing,
                0,
                Some("topic t: the topic does not exist"),
            ),
            (TopicState::Open, 1, None),
        ] {
            topic.on_metadata(later, Some(TopicMetadata::new(state, partitions)));
            assert!(topic.is_open());
            assert_eq!(topic.stall(later).unwrap().reason.as_deref(), reason);
        }
    }

    #[test]
    fn a_closed_topic_has_the_code_of_the_record_that_fails_for_it() {
        for (state, code) in [
            (TopicState::Missing, Code::UnknownTopicOrPartition),
            (TopicState::Denied, Code::TopicAuthorizationFailed),
            (TopicState::Unsupported, Code::UnsupportedForMessageFormat),
        ] {
            let LaneState::Closed(closure) = state.lane_state() else {
                panic!("{state:?} is not closed");
            };
            assert_eq!(closure.code, code.name());
        }
    }
}
