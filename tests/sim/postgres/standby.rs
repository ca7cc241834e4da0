//! A standby that is behind, and its promotion.

use walpost::postgres::slot::health::unmoved;

use super::*;

/// What the standby has received.
pub struct Standby {
    disk: Disk,
    has_slot: bool,
    /// The position of its copy of a slot that another program has moved.
    moved_to: Option<Lsn>,
    /// For the verdict: an operator gave up a repeat that the standby would not finish either.
    misses_cut: bool,
}

impl Postgres {
    pub fn catch_up(&mut self) {
        let (disk, has_slot) = (self.disk.clone(), self.has_slot);
        let moved_to = match self.ruin {
            Some(Ruin::Moved(to)) if disk.installed.row == Row::Ready => Some(to),
            _ => None,
        };
        self.standby = Some(Standby {
            disk,
            has_slot,
            moved_to,
            misses_cut: false,
        });
        self.synced = self.confirmed;
    }

    /// The primary's, and the standby's.
    pub fn disks(&self) -> impl Iterator<Item = &Disk> {
        std::iter::once(&self.disk).chain(self.standby.iter().map(|it| &it.disk))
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
        let Some(Standby {
            disk,
            has_slot,
            moved_to,
            ..
        }) = self.standby.take()
        else {
            return 0..0;
        };
        let gone = disk.events..self.disk.events;
        self.disk = Disk {
            events: gone.end,
            timeline: disk.timeline + 1,
            ..disk
        };
        self.disk.removed.extend(gone.clone());
        let copy = moved_to.or(has_slot.then_some(self.synced));
        let copy = copy.filter(|_| keeps_slot);
        // A copy that is used although it was moved passes events, which the verdict then misses.
        let refused = copy.filter(|at| self.looks_moved(*at));
        let usable = copy.filter(|_| refused.is_none());
        (self.has_slot, self.ruin) = (usable.is_some(), refused.map(Ruin::Moved));
        self.synced = usable.unwrap_or(self.synced);
        (self.confirmed, self.saved) = (self.synced, self.synced);
        self.passed = self
            .disk
            .log
            .partition_point(|t| t.at < self.synced.bytes());
        self.was_lost |= !self.has_slot;
        gone
    }

    /// Asks the real `unmoved` about a slot at this position, on a server that was just promoted.
    fn looks_moved(&mut self, at: Lsn) -> bool {
        (self.has_slot, self.ruin) = (false, Some(Ruin::Moved(at)));
        let mut facts = self.facts(Duration::ZERO);
        facts.parted = Some(Lsn::new(self.disk.end));
        self.disk.installed.row == Row::Ready && unmoved(&facts, &NAMES).is_err()
    }
}
