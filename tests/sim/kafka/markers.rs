//! A partition's transactions. The coordinator writes a marker some time after its decision, and drops it if the partition
//! has no leader then. The next marker decides about all records of the transactional id that are still open.

use std::ops::Range;

use walpost::core::{
    receipt::offsets::FirstOffset, sink::kafka::transaction::commit_check::StableOffset,
};

use super::{transactions::End, *};

/// The longest time between a decision and its marker.
const MARKER_WITHIN: Duration = Duration::from_millis(20);

/// How long a leader is silent before it is deposed: `broker.session.timeout.ms`, less a heartbeat's interval.
pub const DEPOSED_AFTER: Duration = Duration::from_secs(7);

/// The manual admits a loss if a deposed leader answers for this long.
const WHOLE_WAIT: Duration = Duration::from_secs(3);

/// A record whose marker was dropped.
#[derive(Clone, Copy)]
pub struct LeftRecord {
    pub sent: Sent,
    /// What had been decided.
    pub end: End,
    /// A doubt that covers its event was announced since.
    pub is_doubted: bool,
    /// Its transaction had only resends, so the receipt names nothing.
    is_among_resends: bool,
}

/// A topic and one of its partitions.
pub type Place = (usize, usize);

#[derive(Default)]
pub struct Log {
    /// The next offset.
    end: i64,
    /// The offset at which the publishers' open transaction begins.
    open_from: Option<i64>,
    /// The records of the coordinator's present transaction.
    records: Vec<Sent>,
    /// Those of earlier transactions whose markers were dropped.
    left: Vec<LeftRecord>,
    /// The marker that is on its way, and the time of the decision.
    marker: Option<(End, Duration)>,
    /// The offset at which another producer's open transaction begins.
    foreign_from: Option<i64>,
    /// It rises whenever the partition loses its leader.
    epoch: i32,
    /// While a deposed leader answers with its old epoch. Before that it is silent, and afterwards it is elected again.
    stale_answers: Option<Range<Duration>>,
    /// The end of the log when it last lost its leader, or left a question unanswered.
    outage_at: i64,
    /// The publisher whose abort was dropped, until it has announced that.
    owes_warning: Option<usize>,
}

impl Log {
    pub(super) fn end(&self) -> i64 {
        self.end
    }

    pub(super) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    pub(super) fn lose_leader(&mut self) {
        self.outage_at = self.end;
        self.epoch += 1;
        self.stale_answers = None;
    }

    fn stable_offset(&self) -> i64 {
        let open = self.open_from.into_iter().chain(self.foreign_from);
        open.min().unwrap_or(self.end)
    }
}

fn places() -> impl Iterator<Item = Place> {
    (0..TOPICS.len()).flat_map(|topic| (0..MOST_PARTITIONS).map(move |number| (topic, number)))
}

fn place_of(first: &FirstOffset) -> Option<Place> {
    let topic = TOPICS.iter().position(|name| *name == first.topic)?;
    Some((topic, first.partition as usize))
}

impl Kafka {
    fn log(&mut self, (topic, partition): Place) -> &mut Log {
        &mut self.topics[topic].logs[partition]
    }

    fn has_leader(&self, (topic, partition): Place) -> bool {
        self.topics[topic].leaders[partition]
    }

    /// Appends a record to the open transaction.
    pub(super) fn append_open(&mut self, sent: &Sent, place: Place) {
        let log = self.log(place);
        log.open_from.get_or_insert(log.end);
        log.records.push(*sent);
        log.end += 1;
    }

    /// Sends a marker to each partition of the transaction.
    pub(super) fn send_markers(&mut self, end: End) {
        let clock = self.clock;
        self.coordinator.has_only_resends =
            places().all(|place| self.log(place).records.iter().all(|sent| sent.is_resent));
        for place in places() {
            let log = self.log(place);
            log.marker = log.has_records().then_some((end, clock));
        }
    }

    /// Lets markers arrive: some of them with `dice`, and otherwise all.
    pub(super) fn write_markers(&mut self, mut dice: Option<&mut Dice>) {
        for place in places() {
            let Some((end, since)) = self.log(place).marker else {
                continue;
            };
            let may_wait = self.clock - since < MARKER_WITHIN;
            if may_wait && dice.as_mut().is_some_and(|dice| !dice.one_in(3)) {
                continue;
            }
            let is_late = dice.is_some() && self.has_leader(place);
            if is_late && std::mem::take(&mut self.coordinator.drops_marker) {
                self.change_leader(place.0, place.1);
            }
            if self.has_leader(place) {
                self.write_marker(place, end);
            } else {
                self.drop_marker(place, end);
            }
        }
    }

    /// A leader that is lost by chance seldom goes in the few milliseconds between a decision and its marker.
    pub fn drop_next_marker(&mut self) {
        for topic in &mut self.topics {
            topic.leaders.fill(true);
        }
        self.coordinator.drops_marker = true;
    }

    /// Freezes a leader of the open transaction, if that fault is due. Returns whether it did.
    pub fn freeze_leader(&mut self, dice: &mut Dice) -> bool {
        if !std::mem::take(&mut self.coordinator.freezes_leader) {
            return false;
        }
        let Some(place) = places().find(|it| self.has_leader(*it) && self.log(*it).has_records())
        else {
            return false;
        };
        self.change_leader(place.0, place.1);
        let thaws_at =
            self.clock + DEPOSED_AFTER + Duration::from_millis(dice.pick(&[0, 700, 8000]));
        let stale =
            thaws_at..thaws_at + Duration::from_millis(dice.pick(&[0, 500, 500, 2500, 5000]));
        self.tell(|| {
            format!("freezes the leader of {place:?}, which answers as if it led during {stale:?}")
        });
        self.log(place).stale_answers = Some(stale);
        true
    }

    pub(super) fn reelect_leaders(&mut self) {
        for topic in &mut self.topics {
            for (log, has_leader) in topic.logs.iter_mut().zip(&mut topic.leaders) {
                *has_leader |= log
                    .stale_answers
                    .take_if(|it| it.end <= self.clock)
                    .is_some();
            }
        }
    }

    fn drop_marker(&mut self, place: Place, end: End) {
        self.tell(|| format!("drops the marker of an {end:?} for {place:?}"));
        let fencer = self.coordinator.fencer.filter(|_| end == End::Abort);
        let is_among_resends = self.coordinator.has_only_resends;
        let log = self.log(place);
        log.marker = None;
        log.owes_warning = fencer.or(log.owes_warning);
        let records = log.records.drain(..).filter(|sent| !sent.was_deleted);
        log.left.extend(records.map(|sent| LeftRecord {
            sent,
            end,
            is_doubted: false,
            is_among_resends,
        }));
    }

    fn write_marker(&mut self, place: Place, end: End) {
        let log = self.log(place);
        let left = std::mem::take(&mut log.left);
        let records = std::mem::take(&mut log.records);
        let owes_warning = log.owes_warning.take();
        log.marker = None;
        log.open_from = None;
        log.end += 1;
        if end == End::Abort {
            return;
        }
        if owes_warning.is_some() && owes_warning == self.coordinator.committer {
            let text = format!("revealed: no warning covers the aborted records of {place:?}");
            self.fault.get_or_insert(text);
        }
        for record in left {
            self.reveal_left(record, place.1);
        }
        // A topic that was created again takes a record a second time, and no reader sees the first.
        for sent in records.into_iter().filter(|sent| !sent.was_deleted) {
            self.reveal(sent, place.1);
        }
    }

    /// Ends the open transaction of a partition as it was decided. That hides a dropped marker, so it needs an excuse.
    fn repair(&mut self, place: Place, excuse: excuses::Excuse) {
        let has_leader = self.has_leader(place);
        let log = self.log(place);
        match log.marker {
            None if log.has_records() || log.left.is_empty() => return,
            Some((End::Abort, _)) => log.records.clear(),
            _ => {}
        }
        excuse.count_if(!log.left.is_empty() || !has_leader);
        log.left.retain(|left| left.end == End::Commit);
        log.owes_warning = None;
        self.write_marker(place, End::Commit);
    }

    pub fn repair_all(&mut self) {
        places().for_each(|place| self.repair(place, excuses::LEFT_OPEN));
        self.receipts.repair();
    }

    /// Another producer begins a transaction in a partition, or ends it.
    pub fn toggle_foreign(&mut self, dice: &mut Dice) {
        let place = (dice.below(TOPICS.len()), dice.below(PARTITIONS));
        let log = self.log(place);
        log.foreign_from = log.foreign_from.xor(Some(log.end));
        log.end += 1;
        let from = log.foreign_from;
        self.tell(|| format!("has another producer's transaction in {place:?} from {from:?} on"));
    }

    /// As `stable_offsets` in `src/sink/kafka/markers.rs`.
    pub fn stable_offset(&mut self, first: &FirstOffset) -> StableOffset {
        let place = place_of(first);
        let answer = match place {
            _ if !self.is_reachable() => StableOffset::Unknown(String::new()),
            Some(place) => self.answer(place, first.offset),
            None => self.receipts.answer(),
        };
        if let Some(place) = place.filter(|_| !matches!(answer, StableOffset::At { .. })) {
            let log = self.log(place);
            log.outage_at = log.end;
        }
        answer
    }

    fn answer(&mut self, place: Place, first_offset: i64) -> StableOffset {
        let topic = &self.topics[place.0];
        let is_denied = topic.state == TopicState::Denied && place.0 != HIDES_RIGHTS;
        if is_denied || topic.state == TopicState::Missing || place.1 >= topic.partitions {
            self.repair(place, excuses::GONE_TOPIC);
            return StableOffset::Gone;
        }
        let log = &topic.logs[place.1];
        let offset = log.stable_offset();
        let mut epoch = log.epoch;
        if !self.has_leader(place) {
            let Some(stale) = &log.stale_answers else {
                return StableOffset::NoLeader;
            };
            if self.clock < stale.start {
                return StableOffset::Unknown(String::new());
            }
            epoch -= 1;
            if offset < first_offset && self.clock >= stale.start + WHOLE_WAIT {
                self.repair(place, excuses::DEPOSED_LEADER);
            }
        }
        StableOffset::At { offset, epoch }
    }

    /// A check has passed. A later commit often reveals the records before the slot moves, which would hide a wrong result.
    pub fn expect_marker(&mut self, first: &FirstOffset) {
        let Some(place) = place_of(first) else { return };
        let log = self.log(place);
        let is_first = |sent: &Sent| sent.offset == Some(first.offset);
        // Newer records are those of a successor, whose own check counts.
        let is_dropped = !log.has_records() && log.left.iter().any(|left| is_first(&left.sent));
        if is_dropped || log.records.iter().any(is_first) {
            self.fault
                .get_or_insert(format!("trusted: {first} has no marker"));
        }
    }

    /// Returns whether a check of the transaction that begins here may fail.
    pub fn may_fail_check(&self, first: &FirstOffset) -> bool {
        place_of(first).is_some_and(|(topic, partition)| {
            let log = &self.topics[topic].logs[partition];
            log.outage_at > first.offset || first.epoch.is_some_and(|epoch| epoch != log.epoch)
        })
    }

    /// Returns whether the transaction that begins here has not ended.
    pub fn is_open(&self, first: &FirstOffset) -> bool {
        let log = place_of(first).map(|(topic, partition)| &self.topics[topic].logs[partition]);
        log.and_then(|log| log.open_from)
            .is_some_and(|from| from <= first.offset)
    }

    /// A start must watch each partition that keeps a committed transaction open, unless receipts are lost or the
    /// transaction had only resends. Those are sent again whatever the receipt says, so a start does not check their commit.
    pub fn expect_watched(&mut self, watched: &[FirstOffset]) {
        for place in places() {
            let is_open = self
                .log(place)
                .left
                .iter()
                .any(|left| left.end == End::Commit);
            if !is_open
                || watched
                    .iter()
                    .any(|it| place_of(it) == Some(place) && self.is_open(it))
            {
                continue;
            }
            let left = self.log(place).left.iter();
            let has_only_resends = left
                .filter(|left| left.end == End::Commit)
                .all(|left| left.is_among_resends);
            if self.receipts.has_lost_any {
                excuses::LEFT_OPEN.count();
            } else if has_only_resends {
                excuses::ONLY_RESENDS.count();
            } else {
                self.fault
                    .get_or_insert(format!("unwatched: a transaction stays open in {place:?}"));
            }
        }
    }

    /// A doubt was announced, and `once.doubted` has its events.
    pub fn doubt_left_records(&mut self) {
        let logs = self.topics.iter_mut().flat_map(|topic| &mut topic.logs);
        for left in logs.flat_map(|log| &mut log.left) {
            left.is_doubted |= self.once.doubted.contains(&left.sent.event);
        }
    }

    /// As `Scan::leaderless`.
    pub fn leaderless(&self) -> Vec<(String, i32)> {
        let lacking = places().filter(|place| !self.has_leader(*place));
        let named = lacking.map(|(topic, partition)| (TOPICS[topic].into(), partition as i32));
        named.collect()
    }

    /// A publisher warns that events in this partition may arrive twice.
    pub fn warn_of_aborted(&mut self, first: &FirstOffset) {
        self.log(place_of(first).expect("a topic")).owes_warning = None;
    }

    /// A process takes what it has seen with it.
    pub(super) fn forget_warnings(&mut self, process: usize) {
        for place in places() {
            let log = self.log(place);
            log.owes_warning.take_if(|owing| *owing == process);
        }
    }
}
