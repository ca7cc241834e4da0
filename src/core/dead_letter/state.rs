//! The states of a dead letter, for publisher and consumer. A dead letter is *closed* once it is resolved
//! or ignored, and *open* until then. [`Status::after`] is this table:
//!
//! | change | from | to | when |
//! |---|---|---|---|
//! | Replay | `pending`, `dead` | `replaying` | an operator replays it |
//! | Reopen | `ignored` | `replaying` | consumer: an operator replays it by its id. With code `version_gap` it is first `pending`, and due |
//! | Ignore | `pending`, `held`, `dead` | `ignored` | an operator gives it up |
//! | IgnoreStuck | `pending`, `replaying`, `held`, `dead` | `ignored` | the same, a minute or more after its last change; publisher: its resend is published |
//! | Due | `pending` | `replaying` | the time of its next attempt has come |
//! | Release | `held` | `replaying` | it is next in its key |
//! | Resolve | `replaying` | `resolved` | Kafka acknowledges it, or the handler applies it |
//! | Fail | `replaying` | `pending` | it fails, and has another automatic attempt |
//! | Exhaust | `replaying` | `dead` | it fails, and has none |
//! | Return | `replaying` | `held` | publisher: an earlier one of its key fails |
//! | TopicOpens | `pending`, `dead` | `pending` | publisher: its topic accepts records again |
//! | FailAgain | `resolved` | `pending` | publisher: its row is read again and fails |
//! | HoldAgain | `resolved` | `held` | publisher: its row is read again while its key is held |
//!
//! A letter begins as [`rule::first_status`](super::rule::first_status) says. That of a resend begins as `replaying`, or as `held`
//! behind another resend of its key, and that of a skipped transaction as `ignored`.
//!
//! `dead_letters/statement_tests.rs` compares the statements in `sql/queries/` with this table, and `tests/it/dead_letters/states.rs` the functions
//! and indexes.

use serde::Deserialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// Failed; sent again by itself at its next retry, if it has one
    Pending,
    /// About to be sent
    Replaying,
    /// Waits behind an older letter of its key
    Held,
    /// Failed at the last retry
    Dead,
    /// In Kafka
    Resolved,
    /// Given up by an operator
    Ignored,
}

/// What happens to a letter; the module's table says when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Replay,
    Reopen,
    Ignore,
    IgnoreStuck,
    Due,
    Release,
    Resolve,
    Fail,
    Exhaust,
    Return,
    TopicOpens,
    FailAgain,
    HoldAgain,
}

impl Status {
    pub const ALL: [Status; 6] = {
        use Status::*;
        [Pending, Replaying, Held, Dead, Resolved, Ignored]
    };

    /// `None`: the change is refused, or has no effect.
    pub fn after(self, change: Change) -> Option<Status> {
        use Change::*;
        use Status::*;
        match (self, change) {
            (Pending | Dead, Replay) => Some(Replaying),
            (Ignored, Reopen) => Some(Replaying),
            (Pending | Held | Dead, Ignore) => Some(Ignored),
            (Pending | Replaying | Held | Dead, IgnoreStuck) => Some(Ignored),
            (Pending, Due) => Some(Replaying),
            (Held, Release) => Some(Replaying),
            (Replaying, Resolve) => Some(Resolved),
            (Replaying, Fail) => Some(Pending),
            (Replaying, Exhaust) => Some(Dead),
            (Replaying, Return) => Some(Held),
            (Pending | Dead, TopicOpens) => Some(Pending),
            (Resolved, FailAgain) => Some(Pending),
            (Resolved, HoldAgain) => Some(Held),
            _ => None,
        }
    }

    pub fn allows(self, change: Change) -> bool {
        self.after(change).is_some()
    }

    /// Makes the change if it is allowed, as an UPDATE with its condition does. Returns whether it was.
    pub fn apply(&mut self, change: Change) -> bool {
        self.after(change).map(|next| *self = next).is_some()
    }

    /// Its event has no outcome yet.
    pub fn is_open(self) -> bool {
        !matches!(self, Status::Resolved | Status::Ignored)
    }

    /// As column `status` has it.
    pub fn name(self) -> &'static str {
        match self {
            Status::Pending => "pending",
            Status::Replaying => "replaying",
            Status::Held => "held",
            Status::Dead => "dead",
            Status::Resolved => "resolved",
            Status::Ignored => "ignored",
        }
    }
}

impl Change {
    /// The states that allow it.
    pub fn sources(self) -> impl Iterator<Item = Status> {
        Status::ALL
            .into_iter()
            .filter(move |status| status.allows(self))
    }

    /// The same from each source, so that one UPDATE makes the change.
    pub fn target(self) -> Status {
        let target = Status::ALL
            .into_iter()
            .find_map(|status| status.after(self));
        target.expect("each change has a source")
    }
}

#[cfg(test)]
mod tests {
    use super::{Change::*, *};

    const CHANGES: [Change; 13] = [
        Replay,
        Reopen,
        Ignore,
        IgnoreStuck,
        Due,
        Release,
        Resolve,
        Fail,
        Exhaust,
        Return,
        TopicOpens,
        FailAgain,
        HoldAgain,
    ];

    #[test]
    fn every_pair_is_as_the_table_in_the_comment_says() {
        let source = include_str!("state.rs");
        for change in CHANGES {
            let (_, row) = source.split_once(&format!("| {change:?} |")).unwrap();
            let cells: Vec<_> = row.splitn(3, '|').collect();
            let to = cells[1].trim_matches([' ', '`']);
            for status in Status::ALL {
                let expected = cells[0].contains(status.name()).then_some(to);
                let found = status.after(change).map(Status::name);
                assert_eq!(found, expected, "{status:?}, {change:?}");
            }
        }
    }

    #[test]
    fn changes_that_share_a_statement_have_the_same_sources() {
        assert!(Fail.sources().eq(Exhaust.sources()));
        assert!(FailAgain.sources().eq(HoldAgain.sources()));
    }
}
