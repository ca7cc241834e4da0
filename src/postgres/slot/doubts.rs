//! Column `doubts` of `walpost.backfill`: which rows of a request may never have been events, and what becomes of them.
//! `postgres/outbox/doubtful.rs` finds those rows.

use serde::{Deserialize, Serialize};

use crate::base::command_line::CommandLine;

/// What an operator has decided about the doubtful rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    Send,
    Skip,
}

impl Answer {
    /// Adds the flag that gives this answer.
    pub fn add_to(self, command: CommandLine) -> CommandLine {
        command.words(match self {
            Answer::Send => "--doubtful-rows send",
            Answer::Skip => "--doubtful-rows skip",
        })
    }

    /// Offers the command with each answer. Neither is safe, so a script gets no step to run.
    pub fn offer(command: &CommandLine) -> String {
        format!(
            "Choose what to publish: {} publishes these rows too, and {} leaves them out",
            Answer::Send.add_to(command.clone()).inline(),
            Answer::Skip.add_to(command.clone()).inline()
        )
    }
}

/// The rows that a table had before the slot, or a partition before it was attached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// `None`: the whole table.
    pub partition: Option<u32>,
    /// The slot has the rows of this transaction and later ones. It is 0 if it is not known.
    pub since_xid: u64,
    /// The column that `above` is a value of.
    pub order_by: Option<String>,
    /// The highest value of these rows, if it is known.
    pub above: Option<String>,
}

impl Bound {
    /// Returns the bound of a table that the slot has never published.
    pub fn of_all_rows() -> Bound {
        Bound {
            partition: None,
            since_xid: i64::MAX.unsigned_abs(),
            order_by: None,
            above: None,
        }
    }
}

/// What `recover` stores with a request. The bounds are part of it, because a recovery can move those of `walpost.covered`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Doubts {
    pub bounds: Vec<Bound>,
    /// The first transaction of the gap. `None`: there is no gap, or its beginning is not known.
    pub quiet_since: Option<u64>,
    /// `None`: nobody was asked.
    pub answer: Option<Answer>,
}

impl Doubts {
    /// Returns the transaction from which on quiet rows are left out, if an operator has chosen that.
    pub fn skips_quiet_since(&self) -> Option<u64> {
        self.quiet_since
            .filter(|_| self.answer == Some(Answer::Skip))
    }
}
