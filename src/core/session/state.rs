//! What the stream does, and what may be done meanwhile.
//!
//! | may | Streaming | HalfClosed | ServerStopping | Stopping |
//! |---|---|---|---|---|
//! | **Verified** | read, send, confirm, dead-letter | send, confirm, dead-letter | send, confirm, dead-letter | read¹, send, confirm, dead-letter |
//! | **Doubted** | read, confirm, dead-letter | read, confirm, dead-letter | confirm, dead-letter | read¹, confirm, dead-letter |
//! | **Superseded** | read | read | | read¹ |
//!
//! ¹ To the end of the open transaction, for half of the grace period at most.
//!
//! To confirm means: up to where a check reaches that began after the position was received.
//!
//! | from | to | when |
//! |---|---|---|
//! | Streaming, ServerStopping | HalfClosed | a check finds no process that reads the slot |
//! | HalfClosed, ServerStopping | Streaming | a check finds our connection reading the slot |
//! | any | ServerStopping | the server refuses connections because it stops |
//! | Streaming, HalfClosed | Stopping | a signal, a poison event, a transaction that the server cannot decode |

use std::time::Instant;

use super::{
    lease::Ownership::{self, Doubted, Superseded, Verified},
    stopping::{Stopping, Why},
};

#[derive(Debug)]
pub enum Course {
    Streaming,
    /// The walsender has ended, but data that it sent is still to be read. `since`: when reading it began.
    HalfClosed {
        since: Instant,
    },
    /// Nothing can be checked any more, and the server waits until we have confirmed what we can.
    ServerStopping {
        since: Instant,
    },
    /// This publisher stops.
    Stopping(Stopping),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct May {
    pub read: bool,
    pub send: bool,
    pub confirm: bool,
    pub dead_letter: bool,
}

impl Course {
    pub fn may(&self, ownership: Ownership) -> May {
        let rest = matches!(self, Course::Stopping(stopping) if stopping.is_reading());
        #[rustfmt::skip]
        let [read, send, confirm, dead_letter] = match (ownership, self) {
            (Verified,   Course::Streaming)             => [true,  true,  true,  true],
            (Verified,   Course::HalfClosed { .. })     => [false, true,  true,  true],
            (Verified,   Course::ServerStopping { .. }) => [false, true,  true,  true],
            (Verified,   Course::Stopping(_))           => [rest,  true,  true,  true],
            (Doubted,    Course::Streaming)             => [true,  false, true,  true],
            (Doubted,    Course::HalfClosed { .. })     => [true,  false, true,  true],
            (Doubted,    Course::ServerStopping { .. }) => [false, false, true,  true],
            (Doubted,    Course::Stopping(_))           => [rest,  false, true,  true],
            (Superseded, Course::Streaming)             => [true,  false, false, false],
            (Superseded, Course::HalfClosed { .. })     => [true,  false, false, false],
            (Superseded, Course::ServerStopping { .. }) => [false, false, false, false],
            (Superseded, Course::Stopping(_))           => [rest,  false, false, false],
        };
        May {
            read,
            send,
            confirm,
            dead_letter,
        }
    }

    /// A check was answered. `is_read`: our connection reads the slot; otherwise no process does.
    pub(in crate::core) fn checked(&mut self, now: Instant, is_read: bool) {
        match (&self, is_read) {
            (Course::Stopping(_), _)
            | (Course::Streaming, true)
            | (Course::HalfClosed { .. }, false) => {}
            (_, true) => *self = Course::Streaming,
            (_, false) => *self = Course::HalfClosed { since: now },
        }
    }

    /// The stream goes on, or what is left of it.
    pub(in crate::core) fn goes_on(&self) -> bool {
        matches!(self, Course::Streaming | Course::HalfClosed { .. })
    }

    pub(in crate::core) fn is_stopping(&self) -> bool {
        matches!(self, Course::Stopping(_))
    }

    pub(in crate::core) fn is_poisoned(&self) -> bool {
        matches!(self, Course::Stopping(stopping) if matches!(stopping.why, Why::Poison))
    }

    /// The server ended the stream: it cannot be told anything.
    pub(in crate::core) fn is_undecodable(&self) -> bool {
        matches!(self, Course::Stopping(stopping) if matches!(stopping.why, Why::Undecodable(_)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_verified_owner_sends_and_a_superseded_one_only_reads() {
        let since = Instant::now();
        let stopping =
            |reads| Course::Stopping(Stopping::new(Why::Signal, since, Duration::MAX, reads));
        let courses = [
            (Course::Streaming, true),
            (Course::HalfClosed { since }, true),
            (Course::ServerStopping { since }, false),
            (stopping(true), true),
            (stopping(false), false),
        ];
        for (course, reads) in &courses {
            for ownership in [Verified, Doubted, Superseded] {
                let may = course.may(ownership);
                let pair = format!("{ownership:?}, {course:?}: {may:?}");
                assert_eq!(may.send, ownership == Verified, "{pair}");
                assert_eq!(may.confirm, ownership != Superseded, "{pair}");
                assert_eq!(may.dead_letter, ownership != Superseded, "{pair}");
                let is_half_closed = matches!(course, Course::HalfClosed { .. });
                assert_eq!(may.read, *reads && !(is_half_closed && may.send), "{pair}");
            }
        }
    }
}
