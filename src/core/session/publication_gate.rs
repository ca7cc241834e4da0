//! Keeps a table's rows from being sent across a gap in its publication that no check has seen.
//!
//! While a table is outside its publication, the server leaves its rows out of the stream without any
//! error. `walpost recover` can publish them later, but not before the rows that were sent meanwhile.
//!
//! The stream shows only one sign of such a change: the server describes the table again before its next
//! row. So each description of an outbox table closes the gate, and reading pauses until a check *covers*
//! the commit of its transaction. Harmless causes, such as `ANALYZE`, look the same and cost one check.
//!
//! After one such cause the server describes each partition again at its next row, which can go on for
//! seconds. So the gate requests its first check at once, and the following ones [`SPACING`] apart.
//!
//! PostgreSQL 14 and 18 describe only the table that has left the publication, and no version describes
//! anything before a message. Events from elsewhere therefore pass the gate until the next regular check.
//!
//! # Invariant
//!
//! A check covers only WAL that was known to be written before the check began, and only if it finds no
//! change of the publication in progress. Its own end of the WAL is read too late, and serves the next check.
//!
//! # Example
//!
//! | event | written | covered | gate |
//! |---|---|---|---|
//! | The stream starts | 100 | 100 | open |
//! | A check finds the WAL's end at 200 | 200 | 100 | open |
//! | A transaction that commits at 150 describes the table | 200 | 100 | closed |
//! | The next check finds the WAL's end at 300 | 300 | 200 | open |
//! | A transaction that commits at 180 describes the table | 300 | 200 | open |

use std::time::{Duration, Instant};

use super::checks::Checked;
use crate::{
    core::{clock::Now, wal::position::Lsn},
    fault,
};

/// The shortest time between two checks that the gate requests. One check then covers many descriptions.
const SPACING: Duration = Duration::from_millis(200);

/// Each LSN is an end: it stands for the commit records that begin before it.
#[derive(Debug)]
pub struct PublicationGate {
    /// The server is known to have written the WAL up to here.
    written: Lsn,
    /// No commit before this LSN has changed the publication.
    covered: Lsn,
    /// Reading waits until `covered` has reached this LSN.
    needed: Lsn,
    /// The value of `written` when the last check began.
    last_checked: Lsn,
    /// The start of the last check that was the first to cover a description.
    last_needed_at: Option<Instant>,
}

impl PublicationGate {
    /// Returns an open gate for a stream whose take-over has covered the WAL up to `covered`.
    pub fn new(covered: Lsn) -> Self {
        PublicationGate {
            written: covered,
            covered,
            needed: Lsn::ZERO,
            last_checked: Lsn::ZERO,
            last_needed_at: None,
        }
    }

    /// Records that the transaction whose commit record is at `commit` has described an outbox table.
    pub fn on_described(&mut self, commit: Lsn) {
        self.needed = Lsn::new(commit.bytes().saturating_add(1));
        self.written = self.written.max(self.needed);
    }

    #[inline]
    pub fn is_closed(&self) -> bool {
        self.covered < self.needed && !fault!(SendAcrossChange)
    }

    /// Returns whether the gate is closed, and each check so far began too early to open it.
    fn needs_first_check(&self) -> bool {
        self.is_closed() && self.last_checked < self.needed
    }

    /// Returns whether a check should begin now for the newest description.
    pub fn requests_check(&self, now: Now) -> bool {
        let is_spaced = |at| now.since(at) >= SPACING;
        self.needs_first_check() && self.last_needed_at.is_none_or(is_spaced)
    }

    pub fn on_check_begun(&mut self, now: Now) {
        if self.needs_first_check() {
            self.last_needed_at = Some(now.instant);
        }
        self.last_checked = self.written;
    }

    /// Applies the result of the last check, which has found the publication intact.
    pub fn on_checked(&mut self, found: &Checked) {
        // A commit that waits for a synchronous standby is already in the WAL, but no query sees it yet.
        if !found.is_publication_changing {
            self.covered = self.covered.max(self.last_checked);
        }
        self.written = self.written.max(found.wal_end.unwrap_or(Lsn::ZERO));
    }
}
