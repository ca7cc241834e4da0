//! What a session reads, and under which claim on the slot.

use super::{claim::Claim, start::Start};
use crate::core::record::row::Reread;

/// What the session reads. See [`Start`].
pub enum Source {
    /// Nothing has been started yet.
    None,
    Stream(Claim),
    Backfill(Claim, Reread),
    Replay,
}

impl Source {
    pub fn of(start: &Start) -> Self {
        match start {
            Start::Stream { slot, .. } => Source::Stream(Claim::of(slot)),
            Start::Backfill { slot, table } => Source::Backfill(Claim::of(slot), table.reason),
            Start::Replay(_) => Source::Replay,
        }
    }

    pub fn claim(&self) -> Option<&Claim> {
        match self {
            Source::Stream(claim) | Source::Backfill(claim, _) => Some(claim),
            Source::None | Source::Replay => None,
        }
    }

    pub fn is_stream(&self) -> bool {
        matches!(self, Source::Stream(_))
    }
}
