//! What the failure of a call means inside a transaction: whether it is transient, and whether the transaction goes on.

use tokio_postgres::error::{Severity, SqlState};

use crate::{
    consume::core::CallResult,
    core::dead_letter::messages::Fault,
    postgres::client::{error::without_data, script::sql_file},
};

#[derive(Clone, Copy, PartialEq)]
pub enum OnFailure {
    /// A savepoint surrounds the call, so the transaction can go on. That costs a transaction id.
    UndoCall,
    AbortTransaction,
}

impl OnFailure {
    pub const SAVE: &str = "SAVEPOINT walpost";
    pub const UNDO: &str = "ROLLBACK TO SAVEPOINT walpost; RELEASE SAVEPOINT walpost";

    /// Returns the statements that end a call. They check deferred constraints, because at the commit their error
    /// would not show which call caused it.
    pub fn check_constraints(self) -> &'static str {
        match self {
            OnFailure::UndoCall => sql_file!("consumer/function/check_constraints"),
            OnFailure::AbortTransaction => "SET CONSTRAINTS ALL IMMEDIATE",
        }
    }
}

/// Classifies the error of a call. `None`: the connection is lost. The severity shows that, because a
/// function that queries another server can raise the SQLSTATEs of a lost connection too.
pub fn result_of(error: &tokio_postgres::Error) -> Option<CallResult> {
    let db = (error.as_db_error()).filter(|it| it.parsed_severity() == Some(Severity::Error))?;
    let mut text = db.message().to_owned();
    if let Some(detail) = db.detail() {
        text = format!("{text}: {detail}");
    }
    // The text may quote the event, and goes into the dead letter. The log gets the summary without data.
    let fault = Fault::quoting(db.code().code(), text, without_data(db));
    if is_transient(db.code()) {
        return Some(CallResult::Transient(fault));
    }
    Some(CallResult::Permanent(fault))
}

/// Whether the same call may succeed later.
fn is_transient(code: &SqlState) -> bool {
    let class = &code.code()[..2];
    // Connections, missing objects or privileges, resources, and an operator's intervention.
    matches!(class, "08" | "42" | "53" | "57")
        || [
            SqlState::T_R_SERIALIZATION_FAILURE,
            SqlState::T_R_DEADLOCK_DETECTED,
            SqlState::LOCK_NOT_AVAILABLE,
            SqlState::QUERY_CANCELED,
            SqlState::READ_ONLY_SQL_TRANSACTION,
        ]
        .contains(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_resources_and_missing_migrations_pass_and_other_errors_are_the_events() {
        let passing =
            "40001 40P01 55P03 57014 53100 53200 53300 25006 42P01 42703 42501 08006 57P03";
        let permanent = "P0001 23505 23514 22P02 22P05 22012 40002 55000 25001 54000 XX000 AB123";
        for (codes, expected) in [(passing, true), (permanent, false)] {
            for code in codes.split(' ') {
                assert_eq!(is_transient(&SqlState::from_code(code)), expected, "{code}");
            }
        }
    }
}
