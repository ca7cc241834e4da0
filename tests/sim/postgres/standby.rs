//! A standby that is behind, and its promotion.

use serde::{Deserialize, Serialize};
use walpost::{core::session::standbys::SlotCopies, postgres::slot::health::unmoved};

use super::*;

/// The manual promises nothing for Patroni's copy on a standby that has been behind for this long.
const IGNORED_AFTER: Duration = Duration::from_secs(45);

/// PostgreSQL may copy a failover slot for this long before the primary has a new standby's feedback.
const FIRST_FEEDBACK_AFTER: Duration = Duration::from_secs(10);

/// What copies the slot to the standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Copier {
    /// It copies a failover slot, and refuses a position beyond the standby's WAL.
    #[default]
    Postgres,
    /// It lowers such a position to the end of that WAL. Without a standby, this is the default setup.
    Patroni,
}

/// What the standby has received.
pub struct Standby {
    disk: Disk,
    /// The `restart_lsn` of its physical slot.
    flushed: u64,
    /// It has flushed that position at that time.
    in_transit: (u64, Duration),
    caught_up_at: Duration,
    /// From then on its physical slot has a `catalog_xmin`.
    shows_at: Duration,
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
        let shows_at = match (&self.standby, self.copier) {
            (Some(standby), _) => standby.shows_at,
            (None, Copier::Postgres) => self.clock + FIRST_FEEDBACK_AFTER,
            (None, Copier::Patroni) => self.clock,
        };
        self.standby = Some(Standby {
            shows_at,
            flushed: disk.end,
            in_transit: (disk.end, self.clock),
            caught_up_at: self.clock,
            disk,
            has_slot,
            moved_to,
            misses_cut: false,
        });
        self.synced = self.confirmed;
    }

    /// Moves only the standby's physical slot. That is enough when no failover can follow.
    pub fn report_flushed(&mut self, to: u64) {
        if let Some(standby) = &mut self.standby {
            standby.flushed = standby.flushed.max(to);
            standby.shows_at = self.clock;
        }
    }

    /// The same with a lag that outlasts each stream before an undecodable transaction. Many such transactions would
    /// then take more than the quiet hour, so they get no lag.
    pub fn follow_past_undecodable(&mut self) {
        let lag = if self.disk.undecodable.len() < 4 {
            15
        } else {
            0
        };
        let next = (self.disk.end, self.clock + Duration::from_secs(lag));
        if let Some(standby) = self
            .standby
            .as_mut()
            .filter(|it| self.clock >= it.in_transit.1)
        {
            let (flushed, _) = std::mem::replace(&mut standby.in_transit, next);
            self.report_flushed(flushed);
        }
    }

    /// The standby keeps its physical slot, and sends no feedback.
    pub fn hide_copy(&mut self) {
        if let Some(standby) = &mut self.standby {
            standby.shows_at = Duration::MAX;
        }
    }

    pub fn remove_standby(&mut self) {
        self.standby = None;
    }

    /// The primary's, and the standby's.
    pub fn disks(&self) -> impl Iterator<Item = &Disk> {
        std::iter::once(&self.disk).chain(self.standby.iter().map(|it| &it.disk))
    }

    /// What a check reads from `pg_replication_slots`.
    pub(super) fn copies(&self) -> SlotCopies {
        let shown = self.standby.iter().filter(|it| self.clock >= it.shows_at);
        SlotCopies {
            is_failover_slot: self.copier == Copier::Postgres,
            has_physical_slot: self.standby.is_some(),
            flushed: shown
                .map(|it| ("standby".into(), Lsn::new(it.flushed)))
                .collect(),
        }
    }

    /// The standby's copy of the slot follows as far as the standby has the log.
    pub(super) fn sync_slot(&mut self) {
        let is_copy = |standby: &&Standby| self.disk.consistent == standby.disk.consistent;
        let Some(standby) = self.standby.as_ref().filter(is_copy) else {
            return;
        };
        let end = Lsn::new(standby.disk.end);
        let is_copied = match self.copier {
            Copier::Postgres => self.confirmed <= end,
            Copier::Patroni => self.clock < standby.caught_up_at + IGNORED_AFTER,
        };
        if is_copied {
            self.synced = self.synced.max(self.confirmed.min(end));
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
