//! Whose dead letters an operator works on: those of a publisher's slot, or those of a consumer. They are
//! in two tables, whose actions have the same rules.

use std::{borrow::Cow, fmt};

use crate::postgres::client::script::sql_file;

#[derive(Clone, Debug, PartialEq, Eq)]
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

    /// Adapts a statement that reads `walpost.dead_letter l` to the owner's table.
    pub(super) fn adapt<'a>(&self, statement: &'a str) -> Cow<'a, str> {
        if self.consumer().is_none() {
            return statement.into();
        }
        let table = format!("(\n{}) l", sql_file!("dead_letters/operator/of_consumers"));
        let statement = statement.replace("NULL AS \"offset\"", "l.\"offset\"");
        statement.replace("walpost.dead_letter l", &table).into()
    }

    /// Returns the word for a dead letter that is resolved.
    pub fn done(&self) -> &'static str {
        match self {
            DeadLetterOwner::Slot(_) => "published",
            DeadLetterOwner::Consumer(_) => "applied",
        }
    }
}
