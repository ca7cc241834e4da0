//! The state of the replication stream, and what the publisher may do in each state.
//!
//! | may | Streaming | HalfClosed | ServerShutdown | Stopping |
//! |---|---|---|---|---|
//! | **Verified** | read, send, write | send, write | send, write | read¹, send, write |
//! | **Doubted** | read, write | read, write | write | read¹, write |
//! | **Superseded** | read | read | | read¹ |
//!
//! "Write" stands for confirming positions and writing dead letters.
//! ¹ To the end of the open transaction, for at most half of the grace period.
//!
//! | from | to | when |
//! |---|---|---|
//! | Streaming, ServerShutdown | HalfClosed | a check finds that no process reads the slot |
//! | HalfClosed, ServerShutdown | Streaming | a check finds that our walsender reads the slot |
//! | any | ServerShutdown | the server refuses connections because it shuts down |
//! | Streaming, HalfClosed | Stopping | a signal, a poison event, an undecodable transaction |
//!
//! # A half-closed stream
//!
//! The walsender has ended, but data that it sent is still in our buffers. That data is worth
//! reading: its rows are good, and its last message may name a transaction that the server cannot
//! decode. But the slot is free, so another publisher may take it over at any time.
//!
//! Reading and sending therefore alternate: read until the ledger is full or the data ends, verify
//! that the slot is still ours, send, and repeat. A publisher that takes over meanwhile sees no
//! more late records than fit in the ledger. Until a check detects the state, the stream behaves
//! like any other.

use std::time::{Duration, Instant};

use super::{
    lease::Ownership::{self, Doubted, Superseded, Verified},
    stopping::{StopReason, Stopping},
};
use crate::core::clock::Now;

/// Everything that an ended walsender sent arrives within this time.
const HALF_CLOSED_READ_LIMIT: Duration = Duration::from_secs(2);

/// A sink that works acknowledges a ledger full of rows within this time.
const HALF_CLOSED_SEND_LIMIT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub enum StreamState {
    Streaming,
    /// The walsender has ended, and its data is still being read. `since`: the start of the
    /// current round of reading and sending.
    HalfClosed {
        since: Instant,
    },
    /// The server shuts down. No check is possible, and the server waits for our last confirmation.
    ServerShutdown {
        since: Instant,
    },
    /// This publisher stops.
    Stopping(Stopping),
}

/// What the publisher may do now: one cell of the table above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permissions {
    /// Read from the stream or the table.
    pub read: bool,
    /// Offer records to the sink.
    pub send: bool,
    /// Confirm positions and write dead letters.
    pub write: bool,
}

impl StreamState {
    pub fn permissions(&self, ownership: Ownership) -> Permissions {
        let read = match self {
            Self::Streaming => true,
            Self::HalfClosed { .. } => ownership != Verified,
            Self::ServerShutdown { .. } => false,
            Self::Stopping(stopping) => stopping.is_reading(),
        };
        let (send, write) = match ownership {
            Verified => (true, true),
            Doubted => (false, true),
            Superseded => (false, false),
        };
        Permissions { read, send, write }
    }

    /// Applies the result of a check. `has_walsender`: ours reads the slot; otherwise none does.
    pub fn on_checked(&mut self, now: Instant, has_walsender: bool) {
        match (&self, has_walsender) {
            (Self::Stopping(_), _) | (Self::HalfClosed { .. }, false) => {}
            (_, true) => *self = Self::Streaming,
            (_, false) => *self = Self::HalfClosed { since: now },
        }
    }

    /// Returns whether neither the publisher nor the server is stopping.
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Streaming | Self::HalfClosed { .. })
    }

    pub fn is_half_closed(&self) -> bool {
        matches!(self, Self::HalfClosed { .. })
    }

    /// Returns whether a round of a half-closed stream has taken too long, so that the stream
    /// must be given up.
    pub fn is_half_closed_too_long(&self, now: Now, is_sending: bool) -> bool {
        let limit = if is_sending {
            HALF_CLOSED_SEND_LIMIT
        } else {
            HALF_CLOSED_READ_LIMIT
        };
        matches!(self, Self::HalfClosed { since } if now.since(*since) >= limit)
    }

    /// Returns why this publisher stops, if it does.
    pub fn stop_reason(&self) -> Option<&StopReason> {
        match self {
            Self::Stopping(stopping) => Some(stopping.reason()),
            _ => None,
        }
    }

    pub fn is_stopping(&self) -> bool {
        matches!(self, Self::Stopping(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verified_owner_sends_and_a_superseded_one_only_reads() {
        let since = Instant::now();
        let stopping = |reads| {
            let stopping = Stopping::new(StopReason::Signal, since, Duration::MAX, reads);
            StreamState::Stopping(stopping)
        };
        let states = [
            (StreamState::Streaming, true),
            (StreamState::HalfClosed { since }, true),
            (StreamState::ServerShutdown { since }, false),
            (stopping(true), true),
            (stopping(false), false),
        ];
        for (state, reads) in &states {
            for ownership in [Verified, Doubted, Superseded] {
                let may = state.permissions(ownership);
                let case = format!("{ownership:?}, {state:?}: {may:?}");
                assert_eq!(may.send, ownership == Verified, "{case}");
                assert_eq!(may.write, ownership != Superseded, "{case}");
                let waits = state.is_half_closed() && may.send;
                assert_eq!(may.read, *reads && !waits, "{case}");
            }
        }
    }
}
