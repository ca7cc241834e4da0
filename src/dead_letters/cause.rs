//! Dead letters, counted by why they exist.

use crate::core::dead_letter::state::Status;

/// The selected dead letters that have one cause.
#[derive(Debug)]
pub struct CauseCount {
    pub cause: Cause,
    pub count: u64,
    pub first_id: i64,
}

#[derive(Debug)]
pub enum Cause {
    /// They are open, and have failed with this code.
    Error {
        code: String,
        /// The public part of one error's text.
        summary: Option<String>,
        has_other_summaries: bool,
    },
    /// They are held, closed, or have never failed.
    Status(Status),
}
