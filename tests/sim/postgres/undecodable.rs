//! A transaction that the server cannot decode: the slot is advanced up to it by SQL, and an operator skips it.

use walpost::core::Undecodable;

use super::*;

impl Postgres {
    /// As `advance` of `src/postgres/slot/monitor/statements.rs`. Events that the slot passes.
    pub fn advance(&mut self, term: (i64, u32), left: &Undecodable) -> Vec<usize> {
        let is_free = term == self.disk.term() && self.lock.is_none() && self.has_slot;
        match left.confirmed {
            Some(to) if is_free => self.confirm(to.lsn()),
            _ => Vec::new(),
        }
    }

    pub fn has_undecodable(&self) -> bool {
        !self.disk.undecodable.is_empty()
    }

    /// Where the next transaction commits, if `walpost skip` would pass it.
    pub fn skippable(&self) -> Option<u64> {
        if self.lock.is_some() || self.server != Server::Up || !self.is_sound() {
            return None;
        }
        let log = &self.disk.log;
        let next = log.get(log.partition_point(|t| t.at < self.confirmed.bytes()))?;
        self.disk.undecodable.get(&next.at).copied()
    }

    pub fn record_skip(&mut self, at: u64) {
        self.disk.epoch += 1;
        self.disk.reserved = Lsn::new(at + 1);
    }

    pub fn advance_past(&mut self, at: u64) {
        self.confirm(Lsn::new(at + 1));
    }

    /// It has no event, so that none has to be excused.
    pub fn commit_undecodable(&mut self, clock: Duration) {
        self.commit(clock, &[Change::Other], 0);
        let last = self.disk.log.last().map(|last| last.at);
        self.disk.undecodable.extend(last);
    }
}
