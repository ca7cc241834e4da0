//! Whose dead letters an operator works on: those of a publisher's slot, or those of a consumer. They are
//! in two tables, whose actions have the same rules.

use std::fmt;

use serde::Serialize;

use crate::base::command_line::{CommandLine, dead_letters_of};

/// Returns the statement for the owner's table from `sql/queries/dead_letters/operator/`: `NAME.sql` for
/// a slot, and `consumer_NAME.sql` for a consumer. Both have the same parameters and columns.
macro_rules! statement_for {
    ($owner:expr, $name:literal) => {
        match $owner.consumer() {
            None => statement_for!(@file "", $name),
            Some(_) => statement_for!(@file "consumer_", $name),
        }
    };
    (@file $prefix:literal, $name:literal) => {
        $crate::postgres::client::script::sql_file!(concat!("dead_letters/operator/", $prefix, $name))
    };
}
pub(super) use statement_for;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DeadLetterOwner {
    /// Events that the publisher of this slot could not publish.
    Slot(String),
    /// Events that this consumer could not apply.
    Consumer(String),
}

impl Default for DeadLetterOwner {
    fn default() -> Self {
        DeadLetterOwner::Slot(String::new())
    }
}

impl fmt::Display for DeadLetterOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DeadLetterOwner::Slot(name) => write!(f, "slot {name}"),
            DeadLetterOwner::Consumer(name) => write!(f, "consumer {name}"),
        }
    }
}

impl DeadLetterOwner {
    pub fn name(&self) -> &str {
        match self {
            DeadLetterOwner::Slot(name) | DeadLetterOwner::Consumer(name) => name,
        }
    }

    /// Returns the consumer's name, or `None` for a slot.
    pub fn consumer(&self) -> Option<&str> {
        match self {
            DeadLetterOwner::Slot(_) => None,
            DeadLetterOwner::Consumer(name) => Some(name),
        }
    }

    /// Begins the command with this verb of `walpost dead-letters`.
    pub fn command(&self, verb: &'static str) -> CommandLine {
        dead_letters_of(self.consumer()).words(verb)
    }

    /// Returns the verb that delivers an ignored event after all.
    pub fn undo(&self) -> &'static str {
        self.consumer().map_or("resend", |_| "replay")
    }

    /// Returns the word for a dead letter that is resolved.
    pub fn done(&self) -> &'static str {
        match self {
            DeadLetterOwner::Slot(_) => "published",
            DeadLetterOwner::Consumer(_) => "applied",
        }
    }
}
