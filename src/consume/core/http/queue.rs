//! The records of a partition for handler `http`, from its position on. It finds those that may be
//! sent, and keeps their results until they are committed.
//!
//! A record goes from `Queued` through `InFlight` to a result, and then to `Committed`. A transient
//! failure takes it back to `Queued`.
//!
//! # Invariants
//!
//! - A record is not sent while an earlier one with its key or event id is queued or in flight.
//! - Results come in any order, but the position passes only a prefix of records that have one.
//!
//! # Example
//!
//! The queue has a1 b1 a2, of keys a and b. a1 and b1 are sent. b1 is answered first and committed, but
//! stays in the queue. Once a1 is committed, the position passes both, and a2 is sent.

use std::{
    collections::{HashSet, VecDeque},
    time::{Duration, Instant},
};

use self::RecordState::{Applied, Committed, Failed, InFlight, NotCalled, Queued};
use super::EventRef;
use crate::{
    consume::core::{
        batch::SettledBatch,
        blame::{CallNumber, FailureHistory, HandlerHealth},
        decision::{InboxFacts, RecordAction, WaitReason},
        record::ConsumerRecord,
        store::DueDeadLetter,
    },
    core::dead_letter::messages::Fault,
};

/// Records in a lookup for each request that may begin. Some will be duplicates or held.
const LOOKUPS_PER_REQUEST: usize = 8;

#[derive(Debug)]
pub enum RecordState {
    /// It waits to be sent. After a failure it has the earliest time of its next try.
    Queued(Option<Instant>),
    InFlight(CallNumber),
    // The three results that are not committed yet.
    Applied,
    Failed(Fault),
    /// The lookup showed that it needs no request: it is skipped, or becomes a dead letter.
    NotCalled(RecordAction),
    Committed,
}

#[derive(Debug)]
pub struct QueueEntry {
    pub record: ConsumerRecord,
    pub state: RecordState,
    /// Its transient failures and postponed requests. `None`: it has had neither.
    pub failures: Option<FailureHistory>,
    /// Its aggregate had gap letters when it was sent, so its result may make one due.
    pub is_awaited: bool,
}

impl QueueEntry {
    fn has_result(&self) -> bool {
        !matches!(self.state, Queued(_) | InFlight(_))
    }

    fn needs_commit(&self) -> bool {
        matches!(self.state, Applied | Failed(_) | NotCalled(_))
    }

    pub fn tries(&self) -> u32 {
        self.failures.map_or(0, |history| history.tries())
    }
}

#[derive(Debug, Default)]
pub struct RecordQueue {
    entries: VecDeque<QueueEntry>,
    /// Whether a lookup may include several records of one key. That pays only for runs of duplicates
    /// or held records, so it is set when the last lookup found one.
    looks_ahead: bool,
}

impl RecordQueue {
    pub fn push(&mut self, record: ConsumerRecord) {
        self.entries.push_back(QueueEntry {
            record,
            state: Queued(None),
            failures: None,
            is_awaited: false,
        });
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn head(&self) -> Option<&QueueEntry> {
        self.entries.front()
    }

    pub fn entry(&mut self, offset: i64) -> &mut QueueEntry {
        let index = self
            .entries
            .binary_search_by_key(&offset, |it| it.record.offset);
        &mut self.entries[index.expect("records that are called stay in the queue")]
    }

    pub fn records(&self, indexes: &[usize]) -> Vec<&ConsumerRecord> {
        indexes.iter().map(|at| &self.entries[*at].record).collect()
    }

    pub fn in_flight(&self) -> usize {
        let entries = self.entries.iter();
        entries.filter(|it| matches!(it.state, InFlight(_))).count()
    }

    pub fn needs_commit(&self) -> bool {
        self.entries.iter().any(QueueEntry::needs_commit)
    }

    pub fn is_failing(&self) -> bool {
        (self.entries.iter()).any(|it| it.failures.is_some() && !it.has_result())
    }

    /// Returns the indexes of the leading messages that are near RabbitMQ's delivery limit. The lookup
    /// makes each a dead letter that is due at once, so none is sent from here.
    pub fn urgent(&self) -> Vec<usize> {
        let urgent = (0..self.len()).take_while(|at| self.entries[*at].record.must_be_stored);
        urgent
            .filter(|at| !self.entries[*at].has_result())
            .collect()
    }

    /// Returns the indexes of the records to look up, if `free` requests may begin. While the handler
    /// `is_down`, that is the one with the fewest tries: the head's failures may be its own fault.
    /// Records with one of `busy_keys` wait, because a dead letter of that key is in flight.
    pub fn candidates(
        &self,
        busy_keys: HashSet<Vec<u8>>,
        free: usize,
        is_down: bool,
        now: Instant,
    ) -> Vec<usize> {
        let mut busy = BusySet {
            keys: busy_keys,
            event_ids: HashSet::new(),
        };
        let mut found = Vec::new();
        for (index, QueueEntry { record, state, .. }) in self.entries.iter().enumerate() {
            match state {
                Queued(not_before) if *not_before <= Some(now) => {
                    if busy.contains(record) {
                        // If only its id is busy, later records of its key must still not overtake it.
                        busy.add_key(record);
                        continue;
                    }
                    found.push(index);
                    if is_down || !self.looks_ahead {
                        busy.add(record);
                    }
                }
                Queued(_) | InFlight(_) => busy.add(record),
                _ => {}
            }
            if found.len() == free * LOOKUPS_PER_REQUEST && !is_down {
                break;
            }
        }
        if is_down {
            return Vec::from_iter(found.into_iter().min_by_key(|at| self.entries[*at].tries()));
        }
        found
    }

    /// Applies the `facts` of a lookup to its records, and returns up to `free` that are now in flight. Those that
    /// need no request get their result. Those that are busy or find no room stay queued for another lookup.
    pub fn decide(
        &mut self,
        indexes: &[usize],
        mut facts: InboxFacts,
        free: usize,
        health: &mut HandlerHealth,
    ) -> Vec<(EventRef, ConsumerRecord)> {
        let mut busy = BusySet::default();
        let mut requests = Vec::new();
        for index in indexes {
            let entry = &mut self.entries[*index];
            let record = &entry.record;
            if busy.contains(record) {
                busy.add(record);
                continue;
            }
            let action = facts.decide(record);
            if action == RecordAction::Call {
                busy.add(record);
                if requests.len() < free {
                    entry.state = InFlight(health.begin_call());
                    entry.is_awaited = facts.versions.has_gap_letters(record);
                    let mut record = record.clone();
                    // Its longer name, if another event has its id. That becomes the `Idempotency-Key`.
                    record.stored_as = facts.names.get(&record.offset).cloned();
                    requests.push((EventRef::Offset(record.offset), record));
                }
                continue;
            }
            entry.state = NotCalled(action);
            // A new dead letter affects the later records of its key in this lookup.
            match action {
                RecordAction::Wait(WaitReason::Version(_)) => {
                    // It becomes a gap letter, which gets its id only at the commit. Records with its version or a
                    // higher one wait behind it, and lower ones pass.
                    let letter_id = None;
                    facts.versions.add_gap_letter(record, letter_id);
                }
                RecordAction::Wait(wait) if !wait.holds_key() => {}
                // It is held, waits for an operator, or is invalid.
                RecordAction::Wait(_) | RecordAction::Reject => facts.hold(record),
                // It is skipped, as a duplicate is.
                _ => {}
            }
            if enters_inbox(action) {
                // A duplicate of it waits until the inbox has the id.
                busy.event_ids.insert(record.event_id.clone());
            }
        }
        self.looks_ahead = indexes.iter().any(|at| self.entries[*at].has_result());
        requests
    }

    /// Whether this dead letter must wait for a record of its key.
    ///
    /// Most dead letters hold their key, so none of its records is sent. A gap letter does not, nor did one
    /// that was ignored and then replayed. So a request may be in flight, or its result not yet committed.
    pub fn blocks(&self, letter: &DueDeadLetter) -> bool {
        let mut of_key = (self.entries.iter()).filter(|it| it.record.key == letter.record.key);
        of_key.any(|entry| match entry.state {
            // The transaction that takes the dead letter has stored these results first.
            Committed | Applied => false,
            // Only a gap letter yields, and only to a lower version of its aggregate.
            Queued(_) => letter.yields_to(&entry.record),
            InFlight(_) => true,
            // It may become a dead letter that a gap letter has to follow, but only the commit stores that.
            Failed(_) | NotCalled(_) => letter.is_gap,
        })
    }

    /// Returns the results to commit, and the records whose ids go into the inbox. `retry_delay` draws the delay
    /// before the first automatic retry of a failed record's dead letter. `None`: it gets no such retry.
    pub fn uncommitted(
        &self,
        mut retry_delay: impl FnMut() -> Option<Duration>,
    ) -> (SettledBatch<'_>, Vec<&ConsumerRecord>) {
        let mut batch = SettledBatch::default();
        // `settle` and `fail` record held keys here. All these records are decided, so nothing reads them.
        let mut facts = InboxFacts::default();
        let mut claims = Vec::new();
        for QueueEntry { record, state, .. } in &self.entries {
            match state {
                Applied => batch.apply(record),
                NotCalled(action) => batch.settle(*action, record, &mut facts),
                Failed(fault) => batch.fail(record, fault.clone(), retry_delay(), &mut facts),
                Queued(_) | InFlight(_) | Committed => continue,
            }
            if !matches!(state, NotCalled(action) if !enters_inbox(*action)) {
                claims.push(record);
            }
        }
        (batch, claims)
    }

    /// Returns the offset after the leading records that have a result, if there are any.
    pub fn next_position(&self) -> Option<i64> {
        let prefix = self.entries.iter().take_while(|it| it.has_result());
        prefix.last().map(|last| last.record.offset + 1)
    }

    pub fn mark_committed(&mut self) {
        for entry in self.entries.iter_mut().filter(|it| it.needs_commit()) {
            entry.state = Committed;
        }
    }

    /// Removes the records before `position`, which changes the indexes.
    pub fn remove_before(&mut self, position: i64) {
        let count = self
            .entries
            .partition_point(|it| it.record.offset < position);
        self.entries.drain(..count);
        // A process may have a thousand queues, of which few are long at a time.
        if self.entries.is_empty() {
            self.entries.shrink_to(16);
        }
    }
}

/// Whether the record's id goes into the inbox. A `Duplicate` is there already. A `Copy` is no event, but a
/// publisher's receipt or copy of a dead letter. A `Repeated` event is older than the inbox and has a dead letter;
/// its id would make a duplicate of the original record, which may still be unread in another partition.
fn enters_inbox(action: RecordAction) -> bool {
    !matches!(
        action,
        RecordAction::Duplicate | RecordAction::Repeated | RecordAction::Copy
    )
}

/// The keys and event ids of earlier records, for which later ones must wait.
#[derive(Default)]
struct BusySet {
    keys: HashSet<Vec<u8>>,
    event_ids: HashSet<String>,
}

impl BusySet {
    fn contains(&self, record: &ConsumerRecord) -> bool {
        let key = record.key.as_ref();
        key.is_some_and(|key| self.keys.contains(key)) || self.event_ids.contains(&record.event_id)
    }

    fn add_key(&mut self, record: &ConsumerRecord) {
        if let Some(key) = record.key.as_ref().filter(|key| !self.keys.contains(*key)) {
            self.keys.insert(key.clone());
        }
    }

    fn add(&mut self, record: &ConsumerRecord) {
        self.add_key(record);
        self.event_ids.insert(record.event_id.clone());
    }
}
