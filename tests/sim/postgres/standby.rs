//! A standby that is behind, and its promotion.

use super::*;

/// What the standby has received.
pub struct Standby {
    disk: Disk,
    has_slot: bool,
    /// For the verdict: an operator gave up a repeat that the standby would not finish either.
    misses_cut: bool,
}

impl Postgres {
    pub fn catch_up(&mut self) {
        let (disk, has_slot) = (self.disk.clone(), self.has_slot);
        self.standby = Some(Standby {
            disk,
            has_slot,
            misses_cut: false,
        });
        self.synced = self.confirmed;
    }

    pub(super) fn wait_for_standby(&mut self, to: Lsn) {
        if self
            .standby
            .as_ref()
            .is_some_and(|standby| standby.disk.end < to.bytes())
        {
            self.catch_up();
        }
    }

    /// The standby's copy of the slot follows as far as the standby has the log.
    pub(super) fn sync_slot(&mut self) {
        let is_there = |standby: &Standby| {
            self.confirmed.bytes() <= standby.disk.end
                && self.disk.consistent == standby.disk.consistent
        };
        if self.standby.as_ref().is_some_and(is_there) {
            self.synced = self.synced.max(self.confirmed);
        }
    }

    pub(super) fn note_cut(&mut self, misses_cut: bool) {
        if let Some(standby) = &mut self.standby {
            standby.misses_cut = misses_cut;
        }
    }

    /// A repeat has begun that the standby would not finish: its copy of the slot or its recorded position is ahead, an
    /// operator's request has not reached it, or the end of the table has not.
    pub fn repeats_alone(&self) -> bool {
        let request = |disk: &Disk| disk.request.map(|request| request.number);
        self.standby.as_ref().is_some_and(|standby| {
            standby.misses_cut
                || self.confirmed < self.synced
                || Some(self.confirmed) < standby.disk.noted
                || request(&self.disk) > request(&standby.disk)
                || (self.disk.repeats_to.is_some() && standby.disk.request.is_some())
        })
    }

    /// After a crash. Returns the events that the standby never had.
    pub fn promote(&mut self, keeps_slot: bool) -> std::ops::Range<usize> {
        let Some(Standby { disk, has_slot, .. }) = self.standby.take() else {
            return 0..0;
        };
        let gone = disk.events..self.disk.events;
        self.disk = Disk {
            events: gone.end,
            timeline: disk.timeline + 1,
            ..disk
        };
        self.disk.removed.extend(gone.clone());
        (self.confirmed, self.saved) = (self.synced, self.synced);
        self.disk.reserved = self.disk.reserved.max(self.synced);
        self.passed = self
            .disk
            .log
            .partition_point(|t| t.at < self.synced.bytes());
        (self.has_slot, self.ruin) = (has_slot && keeps_slot, None);
        self.was_lost |= !self.has_slot;
        gone
    }
}
