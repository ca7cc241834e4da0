//! A partition's transactions. The coordinator writes a marker some time after its decision, and drops it if the partition
//! has no leader then. The next marker decides about all records of the transactional id that are still open.

use walpost::core::{
    receipt::offsets::FirstOffset, sink::kafka::transaction::commit_check::StableOffset,
};

use super::{transactions::End, *};

/// The longest time between a decision and its marker.
const MARKER_WITHIN: Duration = Duration::from_millis(20);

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
    /// Those of earlier transactions whose markers were dropped, with what had been decided.
    left: Vec<(Sent, End)>,
    /// The marker that is on its way, and the time of the decision.
    marker: Option<(End, Duration)>,
    /// The offset at which another producer's open transaction begins.
    foreign_from: Option<i64>,
    /// The end of the log when it last lost its leader.
    lost_leader_at: i64,
    /// The publishers that have seen it without a leader since its last record.
    witnesses: Vec<usize>,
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
        self.lost_leader_at = self.end;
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
        log.witnesses.clear();
        log.records.push(*sent);
        log.end += 1;
    }

    /// Sends a marker to each partition of the transaction.
    pub(super) fn send_markers(&mut self, end: End) {
        let clock = self.clock;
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

    fn drop_marker(&mut self, place: Place, end: End) {
        self.tell(|| format!("drops the marker of an {end:?} for {place:?}"));
        let fencer = self.coordinator.fencer.filter(|_| end == End::Abort);
        let log = self.log(place);
        log.marker = None;
        log.owes_warning = fencer.or(log.owes_warning);
        log.left
            .extend(log.records.drain(..).map(|sent| (sent, end)));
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
        for (sent, decided) in left {
            self.reveal_left(sent, place.1, decided == End::Commit);
        }
        // A topic that was created again takes a record a second time, and no reader sees the first.
        for sent in records.into_iter().filter(|sent| !sent.was_deleted) {
            self.reveal(sent, place.1);
        }
    }

    /// Ends the open transaction of a partition as it was decided. This stands for what the manual leaves to operators.
    fn repair(&mut self, place: Place) {
        let log = self.log(place);
        match log.marker {
            None if log.has_records() || log.left.is_empty() => return,
            Some((End::Abort, _)) => log.records.clear(),
            _ => {}
        }
        log.left.retain(|(_, end)| *end == End::Commit);
        log.owes_warning = None;
        self.write_marker(place, End::Commit);
    }

    pub fn repair_all(&mut self) {
        places().for_each(|place| self.repair(place));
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
    pub fn stable_offset(&mut self, process: usize, first: &FirstOffset) -> StableOffset {
        if !self.is_reachable() {
            self.saw_silence.insert(process);
            return StableOffset::Unknown;
        }
        let Some(place) = place_of(first) else {
            return self.receipts.answer();
        };
        let topic = &self.topics[place.0];
        let is_denied = topic.state == TopicState::Denied && place.0 != HIDES_RIGHTS;
        if is_denied || topic.state == TopicState::Missing || place.1 >= topic.partitions {
            self.repair(place);
            return StableOffset::Gone;
        }
        let has_leader = self.has_leader(place);
        let log = self.log(place);
        if !has_leader {
            if !log.witnesses.contains(&process) {
                log.witnesses.push(process);
            }
            self.saw_silence.insert(process);
            return StableOffset::NoLeader;
        }
        // No publisher can find a dropped marker behind another open transaction without having seen the outage.
        let is_dropped = log.left.last().is_some_and(|(_, end)| *end == End::Commit);
        if is_dropped && log.stable_offset() < first.offset && !log.witnesses.contains(&process) {
            self.repair(place);
        }
        StableOffset::At(self.log(place).stable_offset())
    }

    /// A commit has passed the check of this publisher.
    pub fn on_arrived(&mut self, process: usize) {
        self.saw_silence.remove(&process);
    }

    /// Returns whether a publisher's check of the transaction that begins here may fail.
    pub fn may_be_open(&self, process: usize, first: &FirstOffset) -> bool {
        self.saw_silence.contains(&process)
            || place_of(first).is_some_and(|(topic, partition)| {
                self.topics[topic].logs[partition].lost_leader_at > first.offset
            })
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
    pub(super) fn forget_witness(&mut self, process: usize) {
        self.saw_silence.remove(&process);
        for place in places() {
            let log = self.log(place);
            log.witnesses.retain(|witness| *witness != process);
            log.owes_warning.take_if(|owing| *owing == process);
        }
    }
}
