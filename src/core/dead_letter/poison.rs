//! The *poison event*: the row at which the publisher stops, because it can be neither delivered nor
//! stored as a dead letter. `on_poison` decides whether a failed row may be stored.

use std::fmt;

use crate::core::rows::event_name;
use crate::core::{
    ledger::{OpenRow, Seq},
    record::row::Origin,
    wal::position::Position,
};

/// The code of a row that stops the publisher because too many others are held.
pub const MAX_HELD_ROWS: &str = "max_held_rows";

/// All that an operator needs to find the row and repair the cause.
#[derive(Clone, Debug)]
pub struct Poison {
    pub seq: Seq,
    pub origin: Origin,
    pub position: Position,
    pub event_id: String,
    pub topic: Option<String>,
    pub code: String,
    pub text: String,
}

impl Poison {
    pub(super) fn new(
        seq: Seq,
        row: &OpenRow,
        topic: Option<String>,
        code: String,
        text: String,
    ) -> Self {
        Poison {
            seq,
            origin: row.origin,
            position: row.position,
            event_id: event_name(row),
            topic,
            code,
            text,
        }
    }
}

impl fmt::Display for Poison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {}", self.event_id)?;
        match self.origin {
            Origin::Stream | Origin::DeadLetter => write!(f, " at {}", self.position)?,
            Origin::TableDeadLetter(_) | Origin::Table(_) => write!(f, " of the table")?,
        }
        if let Some(topic) = &self.topic {
            write!(f, " for topic {topic}")?;
        }
        write!(f, " cannot be delivered: {} ({})", self.text, self.code)
    }
}
