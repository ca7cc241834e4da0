//! What `init`, `recover` and `uninstall` change, one statement each: `src/postgres/slot/bookkeeping.rs`, slot and publication.

use std::ops::Range;

use walpost::postgres::slot::{health::unmoved, position::reserve_after_loss};

use super::*;

/// Our row in `walpost.slot`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Row {
    None,
    Creating,
    #[default]
    Ready,
}

/// A slot that is there, and that no publisher reads.
#[derive(Clone, Copy, Debug)]
pub enum Ruin {
    /// The server has removed its WAL.
    Invalid,
    /// Another program has advanced it, or created it again.
    Moved(Lsn),
}

/// What is to be published before a new slot is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rows {
    /// What was requested before.
    Unchanged,
    Since(usize),
    /// `recover --accept-gap`.
    None,
}

#[derive(Clone, Default)]
pub struct Installed {
    pub row: Row,
    pub has_publication: bool,
    /// Rises with each change of the publication.
    pub publication: u32,
    /// As the row has it.
    pub recorded: u32,
    /// `walpost.covered`: clean-up removes no row before this one; `None`: none at all.
    pub covered: Option<usize>,
    /// For the verdict: an operator has given up the events from this one on, until the next slot begins.
    gap_from: Option<usize>,
    /// For the verdict: those of earlier gaps, unless they were requested since.
    pub left_out: BTreeSet<usize>,
    /// For the verdict: the events that were written while the publication lacked the table.
    pub missed: Vec<usize>,
    pub restored: Option<restore::Restored>,
}

impl Installed {
    pub fn new() -> Self {
        Installed {
            has_publication: true,
            covered: Some(0),
            ..Installed::default()
        }
    }

    pub fn is_whole(&self) -> bool {
        self.row == Row::Ready && self.has_publication && self.publication == self.recorded
    }
}

impl Postgres {
    /// A slot of our name exists.
    pub fn is_there(&self) -> bool {
        self.has_slot || self.ruin.is_some()
    }

    /// The server invalidates the slot, or a DBA who needs disk space moves it. Without a note of the settled position a move
    /// within the reserve goes unnoticed, so then the log is first written beyond that.
    pub fn ruin_slot(&mut self, moves: bool) -> Option<Ruin> {
        if self.disk.installed.row != Row::Ready || !self.lose_slot() {
            return None;
        }
        self.ruin = Some(Ruin::Invalid);
        if moves {
            let unnoticed = self.settled().map_or(self.disk.reserved, |_| Lsn::ZERO);
            self.disk.end = self.disk.end.max(unnoticed.bytes()) + 8;
            self.ruin = Some(Ruin::Moved(Lsn::new(self.disk.end)));
            // A publisher's check records the move at once, so that a crash cannot hide it.
            let mut facts = self.facts(Duration::ZERO);
            facts.slot.as_mut().expect("a slot").active = false;
            assert!(unmoved(&facts, &NAMES).is_err(), "the move is not noticed");
            self.disk.reserved = reserve_after_loss(&facts).unwrap_or(self.disk.reserved);
        }
        self.ruin
    }

    /// Unless it is read.
    pub fn drop_slot(&mut self) {
        if !self.is_read() {
            self.lose_slot();
            self.ruin = None;
        }
    }

    pub fn create_slot(&mut self) -> Lsn {
        assert!(!self.is_there(), "the slot is created twice");
        let end = Lsn::new(self.disk.end);
        (self.confirmed, self.saved) = (end, end);
        self.passed = self.disk.log.len();
        self.has_slot = true;
        self.slots += 1;
        end
    }

    /// The publication is created, or gets its table back.
    pub fn publish(&mut self) {
        self.disk.unpublished = None;
        self.disk.installed.has_publication = true;
        self.disk.installed.publication += 1;
    }

    pub fn drop_publication(&mut self, clock: Duration) {
        self.disk.unpublished = Some(clock);
        self.disk.installed.has_publication = false;
        self.was_lost = true;
    }

    /// `record::creating`.
    pub fn creating(&mut self, rows: Rows, clock: Duration) {
        self.rank_unfinished();
        match rows {
            Rows::Unchanged => {}
            Rows::Since(since) => self.request(since),
            Rows::None => self.give_up(),
        }
        if self.disk.installed.row == Row::None {
            self.insert_row(clock);
        } else {
            self.disk.generation = self.disk.new_generation();
            self.disk.epoch += 1;
        }
        (self.disk.installed.row, self.disk.noted) = (Row::Creating, None);
        self.was_lost = true;
    }

    /// `record::made`. Returns the events of the gap that ends here.
    pub fn made(&mut self, at: Lsn, publication: u32, clock: Duration) -> Range<usize> {
        if self.disk.installed.row == Row::None {
            self.insert_row(clock);
        }
        // The slot stays where another program has left it.
        if self
            .ruin
            .take_if(|ruin| matches!(ruin, Ruin::Moved(to) if *to == at))
            .is_some()
        {
            (self.confirmed, self.saved, self.has_slot) = (at, at, true);
            self.passed = self.disk.log.partition_point(|t| t.at < at.bytes());
            self.slots += 1;
        }
        // No stream begins before the recorded position, even if a crash takes the slot back.
        self.saved = self.saved.max(at);
        // From here on the gap's own excuse applies.
        self.note_cut(false);
        let first = self.first_event(at);
        let disk = &mut self.disk;
        (disk.consistent, disk.reserved, disk.noted) = (at, at, None);
        let installed = &mut disk.installed;
        (installed.row, installed.recorded) = (Row::Ready, publication);
        (installed.restored, disk.again) = (None, None);
        installed.covered = match disk.request {
            Some(request) if request.since == 0 => Some(0),
            Some(_) => installed.covered.or(Some(disk.events)),
            None => Some(disk.events),
        };
        let end = disk.request.map_or(first, |r| r.next.min(first));
        installed.gap_from.take().unwrap_or(end)..end
    }

    /// `record::remove`.
    pub fn remove(&mut self) {
        self.rank_unfinished();
        self.give_up();
        (self.disk.installed.row, self.disk.installed.covered) = (Row::None, None);
        self.disk.installed.restored = None;
        // Another cluster's position goes with the row.
        self.disk.consistent = self.disk.consistent.min(Lsn::new(self.disk.end));
        // Without a row no publisher's epoch is found.
        self.disk.epoch += 1;
        self.was_lost = true;
    }

    /// `backfill::request`.
    pub fn request_rows(&mut self, since: usize) {
        self.request(since);
        if let (0, Some(covered)) = (since, &mut self.disk.installed.covered) {
            *covered = 0;
        }
    }

    /// `backfill::rank_unfinished`.
    fn rank_unfinished(&mut self) {
        let disk = &mut self.disk;
        let is_repeating = disk.repeats_to > disk.noted.or(Some(disk.consistent));
        if disk.installed.row == Row::Ready && (disk.requested_from().is_some() || is_repeating) {
            disk.letters.rank_overtaking();
        }
    }

    fn insert_row(&mut self, clock: Duration) {
        let disk = &mut self.disk;
        disk.generation = disk.letters.last_generation() + 1;
        disk.epoch = disk.epoch.max(clock.as_millis() as i64) + 1;
    }

    /// What the slot has not passed, and what is left of a request.
    fn give_up(&mut self) {
        self.note_cut(self.repeats_alone());
        let first = self.first_event(self.confirmed);
        let disk = &mut self.disk;
        let requested = disk.request.take().map(|request| request.next);
        let restored = disk.installed.restored.map(|it| it.unpublished);
        let gap_from = &mut disk.installed.gap_from;
        *gap_from = [
            *gap_from,
            requested,
            disk.again.take(),
            restored,
            Some(first),
        ]
        .into_iter()
        .flatten()
        .min();
        disk.repeats_to = None;
    }

    /// The first event that a slot at this position brings.
    pub fn first_event(&self, position: Lsn) -> usize {
        let log = &self.disk.log;
        let later = &log[log.partition_point(|t| t.at < position.bytes())..];
        let first = later.iter().find_map(|t| t.events.first());
        first.copied().unwrap_or(self.disk.events)
    }
}
