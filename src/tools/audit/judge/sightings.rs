//! Counts each event among the records of a consumer's topics once, and settles the plain cases.
//!
//! A *sighting* is what is kept of one record. The sightings stay in memory, and the entries of the inbox or the rows of the
//! handler's table are streamed through. An event is applied if one of those *proves* it, and no dead letter has its id or its
//! key. Any other event that the consumer has passed stays *open*, and `consume/core/effect.rs` decides about it. So a proof that is
//! left out only costs time.

use super::{
    event::{Digest, TopicIndex, digest},
    id_index::IdIndex,
};
use crate::consume::core::{
    ConsumerRecord, RepeatGuard, TypeRole,
    effect::{Doubt, Effect, LaterRecords},
    identity::{is_uuid, key_hash},
};

/// The most memory that a record takes: its sighting, its open event, and as much again while its group is settled.
pub const BYTES_PER_RECORD: usize = size_of::<Sighting>() + 2 * size_of::<OpenEvent>();

/// Entries and rows come in no order, and a search for each one alone would wait for the memory. So this many are sorted first.
const PROOFS_AT_ONCE: usize = 1 << 16;

/// Where a record is in relation to the consumer's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Passed,
    Pending,
    BeforeStart,
    /// The position counts in a former topic of this name, or in a log that was truncated.
    WithoutPosition,
    /// The record is no part of the audit, but may explain an earlier one of its key.
    AfterPeriod,
}

/// What would prove that a record's event was applied or was stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WantedProof {
    /// An entry of the inbox with this digest.
    Entry(Digest),
    Row,
    /// A row with this version or a higher one.
    State(i64),
    /// A row with a higher version. A tombstone without a version has the highest.
    Tombstone(i64),
    /// `consumer.types` does not list its type, so it needs none.
    Unlisted,
    /// The record is invalid, or of a scope that the table does not take.
    Nothing,
}

/// An entry of the inbox by its digest, or a row of the handler's table with its version.
#[derive(Clone, Copy)]
enum Proof {
    Entry(Digest),
    Row(Option<i64>),
}

impl Proof {
    fn proves(self, wanted: WantedProof) -> bool {
        match (self, wanted) {
            (Proof::Entry(entry), WantedProof::Entry(own)) => entry == own,
            (Proof::Row(_), WantedProof::Row) => true,
            (Proof::Row(version), WantedProof::State(own)) => version >= Some(own),
            (Proof::Row(version), WantedProof::Tombstone(own)) => version > Some(own),
            _ => false,
        }
    }
}

/// Where the consumer's handler leaves the proof of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProofSource {
    Inbox,
    TableOfEvents,
    TableOfStates,
}

#[derive(Clone, Copy, Debug)]
pub struct Sighting {
    /// The digest of what the database knows the event by: its key in a table of states, and otherwise its id.
    pub group: Digest,
    /// Equal for the records of one event.
    pub event: Digest,
    wanted: WantedProof,
    place: Place,
    standing: Standing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub topic: TopicIndex,
    pub partition: i32,
    pub offset: i64,
}

impl Sighting {
    /// `fits_table` is `false` for an event of another scope than a table of states takes.
    pub fn new(
        source: ProofSource,
        topic: TopicIndex,
        record: &ConsumerRecord,
        standing: Standing,
        fits_table: bool,
    ) -> Sighting {
        let (id, scope) = (record.event_id.as_str(), record.scope.as_deref());
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        let is_unique = is_uuid(id);
        let wanted = match record.guard {
            _ if record.role == TypeRole::Unlisted => WantedProof::Unlisted,
            // An operator may have carried out a tombstone without a version, which explains why its key has no row.
            RepeatGuard::Inbox
                if source == ProofSource::TableOfStates && record.is_tombstone() && fits_table =>
            {
                WantedProof::Tombstone(i64::MAX)
            }
            _ if record.fault.is_some() || !fits_table => WantedProof::Nothing,
            RepeatGuard::RowId => WantedProof::Row,
            RepeatGuard::RowVersion(version) if !record.is_tombstone() => {
                WantedProof::State(version)
            }
            RepeatGuard::RowVersion(version) => WantedProof::Tombstone(version),
            RepeatGuard::Inbox => WantedProof::Entry(entry_digest(
                topic,
                is_unique,
                scope,
                key.map(key_hash),
                record.at,
            )),
        };
        let event = match record.guard {
            RepeatGuard::RowId => digest((topic, id)),
            RepeatGuard::RowVersion(version) => {
                digest((topic, id, scope, version, value.is_none()))
            }
            // An id that is no uuid can be used again for the same key, and only the value shows that.
            RepeatGuard::Inbox => digest((topic, id, scope, key, value.filter(|_| !is_unique))),
        };
        let group = key.filter(|_| source == ProofSource::TableOfStates);
        Sighting {
            group: digest(group.unwrap_or(id.as_bytes())),
            event,
            wanted,
            place: Place {
                topic,
                partition: record.partition,
                offset: record.offset,
            },
            standing,
        }
    }
}

/// Unless the id is a uuid, an entry of another time may be that of an earlier event with the same id.
fn entry_digest(
    topic: TopicIndex,
    is_uuid: bool,
    scope: Option<&str>,
    key_hash: Option<i32>,
    at_ms: i64,
) -> Digest {
    digest((topic, scope, key_hash, (!is_uuid).then_some(at_ms)))
}

/// The first passed record of an event that nothing has proved.
#[derive(Clone, Copy, Debug)]
pub struct OpenEvent {
    pub place: Place,
    pub later: LaterRecords,
}

#[derive(Clone, Copy, Default)]
struct Evidence {
    is_proved: bool,
    /// A dead letter has the id or the key of its group.
    may_have_letter: bool,
}

pub struct Sightings {
    /// Sorted by group, and then by place. `evidence` has the same order.
    all: Vec<Sighting>,
    evidence: Vec<Evidence>,
    groups: IdIndex,
    /// The proofs that are not in `evidence` yet, each with its group.
    proofs: Vec<(Digest, Proof)>,
}

impl Sightings {
    pub fn new(mut all: Vec<Sighting>) -> Sightings {
        all.sort_unstable_by_key(|it| (it.group, it.place));
        Sightings {
            // Each step of a search within a bucket could miss the CPU's cache.
            groups: IdIndex::with_bucket_size(all.iter().map(|it| it.group), 1),
            evidence: vec![Evidence::default(); all.len()],
            all,
            proofs: Vec::new(),
        }
    }

    /// Returns for each of `topics` how many of its records the consumer has passed.
    pub fn count_passed(&self, topics: usize) -> Vec<u64> {
        let mut counts = vec![0; topics];
        for sighting in self.all.iter().filter(|it| it.standing == Standing::Passed) {
            counts[usize::from(sighting.place.topic)] += 1;
        }
        counts
    }

    /// Takes an entry of the inbox. One with a longer name proves nothing here.
    pub fn add_entry(
        &mut self,
        topic: TopicIndex,
        name: &str,
        scope: Option<&str>,
        key_hash: Option<i32>,
        at_ms: i64,
    ) {
        let entry = entry_digest(topic, is_uuid(name), scope, key_hash, at_ms);
        self.add_proof(name, Proof::Entry(entry));
    }

    /// Takes a row of the handler's table, by the text of its key or id.
    pub fn add_row(&mut self, value: &str, version: Option<i64>) {
        self.add_proof(value, Proof::Row(version));
    }

    fn add_proof(&mut self, group: &str, proof: Proof) {
        self.proofs.push((digest(group.as_bytes()), proof));
        if self.proofs.len() == PROOFS_AT_ONCE {
            self.apply_proofs();
        }
    }

    fn apply_proofs(&mut self) {
        self.proofs.sort_unstable_by_key(|(group, _)| *group);
        for &(group, proof) in &self.proofs {
            for index in self.range_of(group) {
                self.evidence[index].is_proved |= proof.proves(self.all[index].wanted);
            }
        }
        self.proofs.clear();
    }

    /// Takes an open or ignored dead letter. The dead letters must be read after the proofs: each has an entry in the inbox.
    pub fn add_letter(&mut self, event_id: &str, key: Option<&[u8]>) {
        for group in [event_id.as_bytes()].into_iter().chain(key) {
            let range = self.range_of(digest(group));
            let group = &mut self.evidence[range];
            // One key can hold very many dead letters.
            if group.first().is_some_and(|it| !it.may_have_letter) {
                group.iter_mut().for_each(|it| it.may_have_letter = true);
            }
        }
    }

    fn range_of(&self, group: Digest) -> std::ops::Range<usize> {
        let candidates = self.groups.candidates(group);
        let start = candidates.start;
        let some = &self.all[candidates];
        start + some.partition_point(|it| it.group < group)
            ..start + some.partition_point(|it| it.group <= group)
    }

    /// Calls `on_settled` for each event that needs no lookup, and returns the others in the order of their places.
    pub fn settle(mut self, mut on_settled: impl FnMut(TopicIndex, Effect)) -> Vec<OpenEvent> {
        self.apply_proofs();
        let mut open = Vec::new();
        let mut evidence = self.evidence.iter();
        let mut records = Vec::new();
        for group in self.all.chunk_by(|a, b| a.group == b.group) {
            records.clear();
            records.extend(
                group
                    .iter()
                    .zip(&mut evidence)
                    .map(|(it, evidence)| (it, *evidence, LaterRecords::default())),
            );
            note_later_records(&mut records);
            records.retain(|(it, ..)| it.standing != Standing::AfterPeriod);
            records.sort_by_key(|(it, ..)| it.event);
            for event in records.chunk_by(|a, b| a.0.event == b.0.event) {
                let with = |standing| event.iter().find(|(it, ..)| it.standing == standing);
                let is_proved = event
                    .iter()
                    .any(|(_, it, _)| it.is_proved && !it.may_have_letter);
                let (first, evidence, _) = event[0];
                let is_unlisted =
                    first.wanted == WantedProof::Unlisted && !evidence.may_have_letter;
                let has_pending_repeat = with(Standing::Pending).is_some();
                let effect = match with(Standing::Passed) {
                    Some(_) if is_proved => Effect::Applied,
                    Some(_) if is_unlisted => Effect::Unlisted,
                    Some((first, _, later)) => {
                        let later = LaterRecords {
                            has_pending_repeat,
                            ..*later
                        };
                        open.push(OpenEvent {
                            place: first.place,
                            later,
                        });
                        continue;
                    }
                    None if has_pending_repeat => Effect::Pending,
                    None if with(Standing::WithoutPosition).is_some() => {
                        Effect::Undecided(Doubt::WithoutPosition)
                    }
                    None => Effect::Undecided(Doubt::BeforeStart),
                };
                on_settled(event[0].0.place.topic, effect);
            }
        }
        open.sort_unstable_by_key(|it| it.place);
        open
    }
}

/// Notes for each record of a key which states and tombstones follow it. Those of another partition may follow too.
fn note_later_records(records: &mut [(&Sighting, Evidence, LaterRecords)]) {
    let partition = |record: Option<&(&Sighting, _, _)>| record.map(|it| it.0.place.partition);
    let has_one_partition = partition(records.first()) == partition(records.last());
    let mut highest_tombstone = None;
    let mut has_state = false;
    for _ in 0..if has_one_partition { 1 } else { 2 } {
        for (sighting, _, later) in records.iter_mut().rev() {
            later.has_state = has_state;
            match sighting.wanted {
                WantedProof::State(version) => {
                    later.has_tombstone = highest_tombstone >= Some(version);
                    has_state = true;
                }
                WantedProof::Tombstone(version) => {
                    highest_tombstone = highest_tombstone.max(Some(version))
                }
                WantedProof::Entry(_)
                | WantedProof::Row
                | WantedProof::Unlisted
                | WantedProof::Nothing => {}
            }
        }
    }
}
