//! Follows a stream from transaction to transaction, for the tools that read one without publishing it.

use anyhow::Context as _;

use crate::core::wal::{
    pgoutput::{Change, message::ServerMessage},
    position::{Lsn, PgTime, Position},
};

pub struct TransactionReader {
    seen: Lsn,
    open: Option<(Position, PgTime)>,
}

impl TransactionReader {
    pub const START: Self = TransactionReader {
        seen: Lsn::ZERO,
        open: None,
    };

    /// Returns the frame's change, or `None` for a keepalive.
    pub fn read<'a>(&mut self, frame: &'a [u8]) -> anyhow::Result<Option<Change<'a>>> {
        let change = match ServerMessage::parse(frame)? {
            ServerMessage::XLogData { data, .. } => Change::parse(data)?,
            ServerMessage::Keepalive { wal_end, .. } => {
                self.seen = self.seen.max(wal_end);
                return Ok(None);
            }
        };
        match change {
            Change::Begin {
                commit_lsn: commit,
                committed_at,
                ..
            } => self.open = Some((Position { commit, ordinal: 0 }, committed_at)),
            Change::Commit { end_lsn, .. } => {
                (self.open, self.seen) = (None, self.seen.max(end_lsn))
            }
            _ => {}
        }
        Ok(Some(change))
    }

    /// Returns how far the server is.
    pub fn seen(&self) -> Lsn {
        self.seen
    }

    /// Returns where the transaction commits whose rows are coming.
    pub fn open(&self) -> Option<Lsn> {
        self.open.map(|(position, _)| position.commit)
    }

    /// Counts an Insert or a transactional Message, ours or not. Returns its position and the time of its commit.
    pub fn count(&mut self) -> anyhow::Result<(Position, PgTime)> {
        let open = self.open.as_mut();
        let open = open.context("internal error: a change outside of a transaction")?;
        open.0.ordinal += 1;
        Ok(*open)
    }
}
