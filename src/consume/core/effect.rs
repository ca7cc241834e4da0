//! The one verdict on what a consumer has done with an event, from all that its database has of the event.

use super::{
    identity::{is_uuid, key_hash, may_equal},
    record::{ConsumerRecord, RepeatGuard, TypeRole},
    trace::{ConsumerProgress, KeyInTable, Trace},
};
use crate::core::dead_letter::state::Status;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It was applied, or skipped as stale.
    Applied,
    Pending,
    /// It has an open dead letter.
    DeadLetter,
    /// An operator has given its dead letter up.
    Ignored,
    /// `consumer.types` does not list its type.
    Unlisted,
    Undecided(Doubt),
    Missing(Lack),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    WithoutPosition,
    BeforeStart,
    StartUnknown,
    EntryForgotten,
    TombstoneForgotten,
    /// The inbox has the id of an event that may be another one.
    SharedId,
    /// The inbox has the record under another id than the configuration reads now.
    OtherId,
    Invalid,
    OtherScope,
    /// Kafka has not delivered its record a second time.
    RecordGone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    Entry,
    Row,
    /// The row has this lower version.
    Version(Option<i64>),
    Deletion,
}

/// What the topic has after a record.
#[derive(Clone, Copy, Debug, Default)]
pub struct LaterRecords {
    /// The same event, at or beyond the position.
    pub has_pending_repeat: bool,
    /// A state of its key, for a table of states.
    pub has_state: bool,
    /// A tombstone of its key that would make it stale, for a table of states.
    pub has_tombstone: bool,
}

pub struct EventEvidence<'a> {
    pub record: &'a ConsumerRecord,
    pub later: LaterRecords,
    /// The inbox has an entry that was made of this very record, whatever its name is.
    pub has_entry_at_place: bool,
    /// These two are of one snapshot.
    pub trace: &'a Trace,
    pub progress: &'a ConsumerProgress,
    /// The inbox keeps the events from this time on.
    pub kept_since_ms: i64,
    /// The one scope that a table of states takes.
    pub table_scope: Option<&'a str>,
}

/// The first case that fits decides:
///
/// | evidence | effect |
/// |---|---|
/// | The position has moved back before the record | `Pending` |
/// | The inbox has the id with another key, or an id that is no uuid with another time | `Undecided` |
/// | An open or ignored dead letter | `DeadLetter`, `Ignored` |
/// | `consumer.types` does not list its type | `Unlisted` |
/// | The record is invalid, and has no resolved dead letter | `Undecided` |
/// | The inbox or the table has the event, or a newer state of its key | `Applied` |
/// | The inbox has the record under another id, or a clean-up may have removed the evidence | `Undecided` |
/// | The event comes again beyond the position | `Pending` |
/// | The consumer may have begun after the record | `Undecided` |
/// | Anything else | `Missing` |
pub fn effect(evidence: &EventEvidence<'_>) -> Effect {
    let EventEvidence {
        record,
        trace,
        later,
        ..
    } = evidence;
    let passed = evidence.progress.passed(record.partition);
    if record.offset >= passed.next {
        return Effect::Pending;
    }
    let found = match record.guard {
        RepeatGuard::Inbox
            if record.role != TypeRole::Unlisted
                && trace.own_letter.is_none()
                && may_be_of_other_event(evidence) =>
        {
            Effect::Undecided(Doubt::SharedId)
        }
        _ if let Some(status) = trace.unresolved() => of_letter(status),
        _ if record.role == TypeRole::Unlisted => Effect::Unlisted,
        _ if !may_equal(record.scope.as_deref(), evidence.table_scope) => {
            Effect::Undecided(Doubt::OtherScope)
        }
        RepeatGuard::Inbox => by_inbox(evidence),
        RepeatGuard::RowId | RepeatGuard::RowVersion(_) => by_table(evidence),
    };
    match found {
        Effect::Missing(_) if later.has_pending_repeat => Effect::Pending,
        Effect::Missing(_) if record.offset < passed.first => {
            Effect::Undecided(Doubt::StartUnknown)
        }
        found => found,
    }
}

/// Returns what holds wherever the event's record is. That record may be unknown, or a repeat that the consumer has not reached.
pub fn effect_without_place(record: &ConsumerRecord, trace: &Trace) -> Option<Effect> {
    let has_row = record.guard == RepeatGuard::RowId && trace.table.is_some_and(|it| it.has_row);
    let is_applied = trace.entry.is_some() || has_row;
    (trace.unresolved().map(of_letter)).or(is_applied.then_some(Effect::Applied))
}

fn of_letter(unresolved: Status) -> Effect {
    match unresolved {
        Status::Ignored => Effect::Ignored,
        _ => Effect::DeadLetter,
    }
}

fn may_be_of_other_event(evidence: &EventEvidence<'_>) -> bool {
    let record = evidence.record;
    evidence.trace.entry.as_ref().is_some_and(|entry| {
        let is_same_time = entry.at_ms == record.at;
        match entry.key_hash {
            // An early release has stored no hashes.
            None if record.key.is_some() => !is_same_time,
            stored => {
                stored != record.key.as_deref().map(key_hash)
                    || !(is_same_time || is_uuid(&record.event_id))
            }
        }
    })
}

fn by_inbox(evidence: &EventEvidence<'_>) -> Effect {
    let EventEvidence { record, trace, .. } = evidence;
    // A record that was sent again may have another time than the entry that made it a duplicate.
    let may_be_forgotten = evidence.progress.forgotten_ms.is_some_and(|forgotten| {
        record.at <= forgotten.max(evidence.kept_since_ms) || record.is_replay || record.is_undated
    });
    // Release 0.10.0 has applied such a tombstone without a dead letter.
    let is_invalid = (record.fault.as_ref())
        .is_some_and(|it| !(record.is_tombstone() && it.code == "no_version"));
    match &trace.entry {
        _ if trace.letter().is_some() => Effect::Applied,
        Some(_) if !is_invalid => Effect::Applied,
        _ if record.fault.is_some() => Effect::Undecided(Doubt::Invalid),
        _ if evidence.has_entry_at_place => Effect::Undecided(Doubt::OtherId),
        _ if may_be_forgotten => Effect::Undecided(Doubt::EntryForgotten),
        _ => Effect::Missing(Lack::Entry),
    }
}

fn by_table(evidence: &EventEvidence<'_>) -> Effect {
    let EventEvidence { record, later, .. } = evidence;
    let Some(KeyInTable { has_row, versions }) = evidence.trace.table else {
        return Effect::Undecided(Doubt::Invalid);
    };
    let (row, tombstone) = (versions.row, versions.of_tombstone());
    let own = record.row_version();
    let is_tombstone = record.is_tombstone();
    // Once a tombstone's version is removed, its key may begin again with any version.
    let forgotten = Effect::Undecided(Doubt::TombstoneForgotten);
    // Without a place of the tombstone, each earlier state would look new.
    let is_hidden = |own| {
        versions
            .hiding(record, own)
            .is_some_and(|it| it.place.is_some())
    };
    match own {
        Some(own) if !has_row && is_hidden(own) && evidence.trace.letter().is_none() => {
            Effect::Missing(Lack::Row)
        }
        None if has_row => Effect::Applied,
        Some(_) if is_tombstone && (!has_row || row > own) => Effect::Applied,
        Some(_) if is_tombstone && tombstone < own && later.has_state => forgotten,
        Some(_) if is_tombstone => Effect::Missing(Lack::Deletion),
        Some(_) if row >= own || tombstone >= own => Effect::Applied,
        Some(_) if later.has_tombstone => forgotten,
        _ if record.fault.is_some() => Effect::Undecided(Doubt::Invalid),
        Some(_) if has_row => Effect::Missing(Lack::Version(row)),
        _ => Effect::Missing(Lack::Row),
    }
}
