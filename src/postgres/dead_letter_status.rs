//! The status of a dead letter as SQL, for the tables of the publisher and the consumer. A status is a literal in the
//! statement, because with a parameter the planner could not always use the partial indexes.

use std::{error::Error, fmt};

use tokio_postgres::types::{FromSql, Type};

use crate::core::dead_letter::state::{Change, Status};

/// Prints as a condition that begins with column `status`, so that an alias can stand before it.
#[derive(Clone, Copy)]
pub struct Condition<F = fn(Status) -> bool>(F);

pub const OPEN: Condition = Condition(Status::is_open);

/// Matches a dead letter whose next attempt is due now or at a set time.
pub const SCHEDULED: Condition =
    Condition(|status| status == Status::Replaying || status.allows(Change::Due));

/// Returns the condition that matches each status from which this change is allowed.
pub fn allows(change: Change) -> impl fmt::Display {
    Condition(move |status: Status| status.allows(change))
}

/// Returns the status as an SQL literal.
pub fn quoted(status: Status) -> String {
    format!("'{}'", status.name())
}

impl<F: Fn(Status) -> bool> fmt::Display for Condition<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let states = Status::ALL.into_iter().filter(|status| self.0(*status));
        match states.map(quoted).collect::<Vec<_>>().as_slice() {
            [one] => write!(f, "status = {one}"),
            several => write!(f, "status IN ({})", several.join(", ")),
        }
    }
}

impl FromSql<'_> for Status {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let is_named = |status: &Status| status.name().as_bytes() == raw;
        let found = Status::ALL.into_iter().find(is_named);
        found.ok_or_else(|| "unknown status of a dead letter".into())
    }

    fn accepts(of: &Type) -> bool {
        <&str>::accepts(of)
    }
}
