//! Which of a consumer's dead letters `dead-letters replay` may touch.
//!
//! Most have failed, and their replay is only another attempt. Others were stored because applying their
//! event could repeat it or break the order of versions. `replay --all` leaves those out: the operator
//! accepts the risk by naming their error code, or their ids.

/// Returns what the replay of dead letters with this code gives up, if anything. Block "needs decision"
/// of the statements and `walpost.consumer_replay` have the same codes. Of `no_version`, they leave out only tombstones.
pub fn replay_risk(code: &str) -> Option<&'static str> {
    match code {
        "older_than_inbox" | "reused_id" => Some("may apply events twice"),
        "version_gap" => Some("skips the missing versions"),
        "version_late" => Some("applies events out of order, unless a tombstone hides them"),
        "no_version" => Some("carries out tombstones that have no version"),
        _ => None,
    }
}

/// Which of a consumer's selected dead letters are replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayReach {
    /// Only those that failed.
    Failed,
    /// The selection names a code: also those that wait for a decision.
    Open,
    /// The selection names ids or an event: also ignored ones.
    Named,
}

impl ReplayReach {
    /// Returns the value of setting `walpost.replay_reach`.
    pub(super) fn name(self) -> &'static str {
        match self {
            ReplayReach::Failed => "failed",
            ReplayReach::Open => "open",
            ReplayReach::Named => "named",
        }
    }
}
