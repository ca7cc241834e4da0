//! The walsender has ended, but data that it sent is still in our buffers. The slot is free, so another
//! publisher may take it over. What is left is worth reading: it may say why the stream ended (a transaction
//! that cannot be decoded), and the rows before that are good.
//!
//! So reading and sending take turns: read without sending until the ledger is full or all is read, verify
//! that the slot is still ours, send, and so on. A publisher that takes over meanwhile sees no more late
//! records than may be in flight. Until a check notices it, the stream looks like any other: what is read is
//! sent at once, unless a take-over is notified.

use std::time::Duration;

use anyhow::anyhow;

use super::state::Course;
use crate::core::{Core, Now};
use crate::{core::send::Enqueue, error::Failure};

/// All that the server sent is here by then.
const READ_LIMIT: Duration = Duration::from_secs(2);

/// Kafka has answered by then, if it answers at all.
const SEND_LIMIT: Duration = Duration::from_secs(10);

impl<P: Enqueue> Core<P> {
    fn is_half_closed(&self) -> bool {
        matches!(self.session.course, Course::HalfClosed { .. })
    }

    /// It is the turn of reading.
    pub(in crate::core) fn reads_what_is_left(&self) -> bool {
        self.is_half_closed() && self.ledger.rows() == 0
    }

    /// It is the turn of sending, once a check allows it.
    pub(in crate::core) fn wants_to_send_what_is_left(&self, now: Now) -> bool {
        self.is_half_closed() && self.ledger.rows() > 0 && !self.session.may(now).send
    }

    /// All that was read is settled: it is the turn of reading again.
    pub(in crate::core) fn alternate(&mut self, now: Now) {
        if self.reads_what_is_left() && self.session.may(now).send {
            let since = now.instant;
            self.session.course = Course::HalfClosed { since };
            self.session.lease.doubt(since);
        }
    }

    /// A stream whose end does not come is given up, and begins again.
    pub(in crate::core) fn give_up_half_closed(&self, now: Now) -> Result<(), Failure> {
        let limit = match self.session.may(now).send {
            true => SEND_LIMIT,
            false => READ_LIMIT,
        };
        match self.session.course {
            Course::HalfClosed { since } if now.since(since) >= limit => {
                Err(Failure::Passing(anyhow!(
                    "no process reads slot {}; our connection is gone",
                    self.settings.slot
                )))
            }
            _ => Ok(()),
        }
    }
}
