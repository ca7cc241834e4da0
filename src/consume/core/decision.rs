//! Decides what happens to a record before the handler is called: it is skipped, stored as a dead
//! letter, or passed to the handler. [`InboxFacts::decide`] has the rules, in their order.
//!
//! The inbox has the ids of settled events. The clean-up removes them after `consumer.keep`, so an
//! older event cannot be recognised as a duplicate, and waits for an operator.
//!
//! An event's time is `record.at`: its header `occurred_at`, or else the broker's timestamp. A record is *undated*
//! if the publisher has sent it again without knowing its original time, so its event may be of any age.

use std::collections::{HashMap, HashSet};

use super::{
    identity::may_equal,
    record::{ConsumerRecord, RepeatGuard, TypeRole},
    rewind::Rewound,
    tombstone::StreamPlace,
    versions::{VersionGuard, VersionVerdict},
};
use crate::core::dead_letter::{messages::Fault, rule, state::Status};

/// What the database has stored about some records of one partition.
#[derive(Clone, Debug, Default)]
pub struct InboxFacts {
    /// The offsets of the records whose ids are in the inbox, or earlier in the batch.
    pub duplicates: HashSet<i64>,
    /// By offset, the *longer name* under which a record is stored if an event of another scope has its
    /// id. For example, payment 7 is stored as `7@@payment` after order 7.
    pub names: HashMap<i64, String>,
    /// The offsets of the records whose ids an event with another key has. They have longer names too.
    pub with_reused_id: HashSet<i64>,
    /// The ids, or longer names, that have a dead letter, open or closed.
    pub with_letter: HashSet<String>,
    /// Keys with an open letter other than a gap letter, and the scopes of those letters. `None`: a letter without
    /// a scope.
    pub held: HashMap<Vec<u8>, Vec<Option<String>>>,
    /// In a table with versions, the keys with an open dead letter that does not hold them.
    pub failed: HashSet<Vec<u8>>,
    /// The time of the newest event that the clean-up removed from this partition's inbox, in milliseconds since
    /// 1970. `None`: it has removed none. Once partitions were added, keys have moved, and this covers all
    /// partitions.
    pub forgotten: Option<i64>,
    /// The same for all partitions.
    pub forgotten_anywhere: Option<i64>,
    pub rewound: Rewound,
    /// The highest applied versions of the records' aggregates, and their gap letters.
    pub versions: VersionGuard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordAction {
    /// Its event is in the inbox.
    Duplicate,
    /// It is older than the inbox, but its event has a dead letter. Its id must not stay in the inbox. Without a
    /// key, a repeat can go to another partition than the original record, and be read first. The id would then
    /// make the original a duplicate.
    Repeated,
    /// It is no event, but a publisher's receipt, or the copy of a dead letter that a publisher sends to
    /// `dead_letters.topic`. It is skipped, and its id does not stay in the inbox either.
    Copy,
    /// A higher version of its aggregate was applied, so it is skipped.
    Stale,
    /// `consumer.types` does not list its type, so it is skipped. It was not claimed.
    Unlisted,
    /// It becomes a dead letter without a call.
    Wait(WaitReason),
    /// It is invalid, for example without an id, and becomes a dead letter.
    Reject,
    Call,
}

/// What a dead letter waits for if the handler was not called for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// It waits for an earlier dead letter of its key. If there is none, it is due at once.
    Held,
    /// It waits for an operator, because the inbox no longer shows whether its event was applied.
    OlderThanInbox,
    /// It waits for an operator, because an event with another key has its id. It is a new event after a restore,
    /// but a repeat after a change of the publisher's `key`.
    ReusedId,
    /// It waits for this version of its aggregate, as a gap letter.
    Version(i64),
    /// It waits for an operator, because this higher version was applied first. With
    /// `version_gaps = "hold"` this replaces [`RecordAction::Stale`], so that no event is skipped.
    Late(i64),
    /// It may be a new event, and a tombstone of this version hides it. Only a higher version helps, so it holds no key.
    Hidden(i64),
}

impl WaitReason {
    pub fn holds_key(self) -> bool {
        !matches!(self, WaitReason::Hidden(_))
    }

    /// What the letter reports. A held one has no fault of its own.
    pub fn fault(self) -> Option<Fault> {
        let (code, text) = match self {
            WaitReason::Held => return None,
            WaitReason::OlderThanInbox => (
                "older_than_inbox",
                "the event may be older than the oldest one in walpost.inbox, so whether it was applied is not known: \
                 replay it if it was not, else ignore it".into(),
            ),
            WaitReason::ReusedId => (
                "reused_id",
                "an earlier event has this id and another key: replay it if it is a new event, as after a restore that set a \
                 sequence back; ignore it if it is a repeat, as after a change of the publisher's setting `key`".into(),
            ),
            WaitReason::Version(missing) => (
                "version_gap",
                format!("it waits for version {missing} of its key, and then follows by itself; a replay accepts the gap"),
            ),
            WaitReason::Late(applied) => (
                "version_late",
                format!("its key is already at version {applied}: replay it to apply it out of order, else ignore it"),
            ),
            WaitReason::Hidden(deleted) => (
                "version_late",
                format!(
                    "its key was deleted at version {deleted}, and it may be newer than that tombstone. A replay cannot apply it: if \
                     the key exists again, send its state with a version above {deleted}; else ignore it"
                ),
            ),
        };
        Some(Fault::event(code, text))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadLetterCause {
    Waits(WaitReason),
    Failed(Fault),
}

#[derive(Clone, Debug)]
pub struct NewDeadLetter<'a> {
    pub record: &'a ConsumerRecord,
    pub cause: DeadLetterCause,
    /// The delay until its automatic retry, if it gets one.
    pub retry_after: Option<std::time::Duration>,
}

impl NewDeadLetter<'_> {
    /// Returns its first status. Without an automatic retry it is `dead`, so that an alert finds it.
    pub fn status(&self) -> Status {
        if self.cause == DeadLetterCause::Waits(WaitReason::Held) {
            // This is `held`. The store makes it `replaying` instead if no open dead letter holds its key.
            let is_held = true;
            return rule::first_status(is_held);
        }
        // A gap letter needs no retry time, because storing the missing version makes it due.
        if self.is_gap() {
            return Status::Pending;
        }
        // This is `pending` with a delay, and `dead` without one.
        rule::after_failure(self.retry_after).target()
    }

    /// Whether later events of its key wait for it. In a table with versions they need not, as each has the whole state.
    pub fn holds_key(&self) -> bool {
        match self.cause {
            DeadLetterCause::Waits(reason) => reason.holds_key(),
            DeadLetterCause::Failed(_) => self.record.row_version().is_none(),
        }
    }

    /// Whether it waits for an earlier version of its aggregate.
    pub fn is_gap(&self) -> bool {
        matches!(self.cause, DeadLetterCause::Waits(WaitReason::Version(_)))
    }
}

impl InboxFacts {
    /// Returns what happens to the record. The first rule that matches decides.
    pub fn decide(&self, record: &ConsumerRecord) -> RecordAction {
        if record.is_copy {
            return RecordAction::Copy;
        }
        if record.role == TypeRole::Unlisted {
            return RecordAction::Unlisted;
        }
        if self.duplicates.contains(&record.offset) {
            return RecordAction::Duplicate;
        }
        // A stale event is skipped whether or not it was applied before. So this test precedes that of
        // the event's age, which would involve an operator.
        let verdict = self.versions.judge(record);
        let name = || self.names.get(&record.offset).unwrap_or(&record.event_id);
        match verdict {
            VersionVerdict::Hidden(_) if self.with_letter.contains(name()) => {
                return RecordAction::Repeated;
            }
            VersionVerdict::Hidden(deleted) => {
                return RecordAction::Wait(WaitReason::Hidden(deleted));
            }
            // The dead letter may be a tombstone that hides this event, once it is applied.
            VersionVerdict::Stale if self.is_held(record) && StreamPlace::of(record).is_some() => {
                return RecordAction::Wait(WaitReason::Held);
            }
            VersionVerdict::Stale => return RecordAction::Stale,
            _ => {}
        }
        // Without a key it may have been in any partition.
        let forgotten = match record.key {
            // A table forgets nothing.
            _ if record.guard != RepeatGuard::Inbox => None,
            Some(_) => self.forgotten,
            None => self.forgotten_anywhere,
        };
        if forgotten.is_some_and(|forgotten| record.is_undated || record.at <= forgotten) {
            // An event never gets a second dead letter, even if its first one is closed.
            if self.with_letter.contains(name()) {
                return RecordAction::Repeated;
            }
            if !self.rewound.admits_old(record) {
                return RecordAction::Wait(WaitReason::OlderThanInbox);
            }
        }
        if self.with_reused_id.contains(&record.offset) {
            return RecordAction::Wait(WaitReason::ReusedId);
        }
        if record.fault_before_call().is_some() {
            return RecordAction::Reject;
        }
        // The version of a held event is judged only at its retry, as the dead letter before it may have the missing one.
        //
        // With `must_be_stored`, RabbitMQ has redelivered this message so often that the queue's delivery limit may drop it,
        // so it is saved before any call. If nothing holds its key, its dead letter is due at once.
        if self.is_held(record) || record.must_be_stored {
            return RecordAction::Wait(WaitReason::Held);
        }
        match verdict {
            VersionVerdict::Gap(missing) => RecordAction::Wait(WaitReason::Version(missing)),
            VersionVerdict::Late(applied) => RecordAction::Wait(WaitReason::Late(applied)),
            _ => RecordAction::Call,
        }
    }

    fn is_held(&self, record: &ConsumerRecord) -> bool {
        // A missing scope matches any scope, so a dead letter that was stored without one still holds its key.
        let holds = |scope: &&Option<String>| may_equal(scope.as_ref(), record.scope.as_ref());
        let holder = |key: &[u8]| self.held.get(key)?.iter().find(holds);
        // `behind` returns what `holder` finds, and `None` for a record without a key.
        rule::behind(record.key.as_deref(), holder).is_some()
    }

    pub fn has_failed(&self, record: &ConsumerRecord) -> bool {
        record
            .key
            .as_ref()
            .is_some_and(|key| self.failed.contains(key))
    }

    /// The record becomes a dead letter: later ones of its aggregate wait behind it.
    pub fn hold(&mut self, record: &ConsumerRecord) {
        if let Some(key) = &record.key {
            let scopes = self.held.entry(key.clone()).or_default();
            if !scopes.contains(&record.scope) {
                scopes.push(record.scope.clone());
            }
        }
    }
}
