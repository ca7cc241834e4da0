//! A slot that is lost and made again, and rows of the table that are published before it is read.

use walpost::core::{session::table::Reached, wal::position::Lsn};

use super::{Postgres, Row};

/// Rows of the table are to be published, from the event with this number on.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// Another request has another number.
    pub number: u32,
    pub since: usize,
    /// The first one that is not done.
    pub next: usize,
    /// This backfill does not find the row of this event.
    pub without_row: Option<usize>,
}

impl Postgres {
    /// Notes how many rows were committed below the end of the log.
    pub fn write_horizon(&mut self) {
        let disk = &mut self.disk;
        disk.horizons.push((Lsn::new(disk.end), disk.events));
    }

    /// The slot is dropped or invalidated, and whoever read it is disconnected. `false`: there was none.
    pub fn lose_slot(&mut self) -> bool {
        if let Some(reader) = self.active {
            self.end(reader);
        }
        self.was_lost = true;
        std::mem::take(&mut self.has_slot)
    }

    /// `walpost recover` refuses a slot that is read.
    pub fn is_read(&self) -> bool {
        self.active.is_some()
    }

    /// `walpost recover`: a new slot, and a request for what the lost one may not have brought.
    pub fn recover(&mut self) {
        let lost = self.disk.noted.max(Some(self.disk.consistent));
        let since = self.since(lost);
        // What an earlier request left begins where that began.
        let since = self.disk.request.map_or(since, |request| request.since);
        self.write_horizon();
        self.request(since);
        let disk = &mut self.disk;
        disk.unpublished = None;
        disk.epoch += 1;
        disk.generation = disk.new_generation();
        let end = Lsn::new(disk.end);
        (disk.consistent, disk.reserved, disk.noted) = (end, end, None);
        (self.confirmed, self.saved) = (end, end);
        self.passed = disk.log.len();
        (self.has_slot, self.ruin) = (true, None);
        self.slots += 1;
    }

    /// The first event that may not be below this position.
    pub fn since(&self, position: Option<Lsn>) -> usize {
        let mut horizons = self.disk.horizons.iter().rev();
        let horizon = horizons.find(|(horizon, _)| Some(*horizon) <= position);
        horizon.map_or(0, |(_, events)| *events)
    }

    /// As `walpost.published` has it: rows below the newest horizon at or below the position that was written down. Returns
    /// those that were removed now.
    pub fn clean(&mut self) -> Vec<usize> {
        let disk = &mut self.disk;
        let is_whole =
            self.has_slot && disk.requested_from().is_none() && disk.repeats_to <= disk.noted;
        if !is_whole || disk.noted.is_none() || self.confirmed > disk.reserved {
            return Vec::new();
        }
        let (Row::Ready, Some(covered)) = (disk.installed.row, disk.installed.covered) else {
            return Vec::new();
        };
        let before = self.since(self.disk.noted);
        let disk = &mut self.disk;
        let kept = disk.letters.rows.values().filter(|l| l.status.is_open());
        let kept: Vec<_> = kept.map(|letter| letter.event).collect();
        let rows = (covered..before).filter(|row| !kept.contains(row));
        let gone: Vec<_> = rows.filter(|row| !disk.removed.contains(row)).collect();
        disk.removed.extend(&gone);
        gone
    }

    /// Removes closed letters of events that `recover` would not ask for.
    pub fn retire(&mut self) -> u64 {
        let disk = &self.disk;
        if disk.request.is_some() || disk.repeats_to > Some(self.saved) {
            return 0;
        }
        let since = self.since(disk.noted.max(Some(disk.consistent)).min(Some(self.saved)));
        self.oldest = self.oldest.max(since);
        self.disk.letters.retire(since, &self.disk.removed)
    }

    pub(super) fn request(&mut self, since: usize) {
        self.disk.installed.left_out.retain(|event| *event < since);
        self.disk.again = self.disk.again.map(|_| since);
        self.requests += 1;
        self.disk.request = Some(Request {
            number: self.requests,
            since,
            next: since,
            without_row: None,
        });
        self.disk.repeats_to = None;
    }

    /// Rows that the slot has passed are asked for once more; it stays where it is.
    pub fn repeat(&mut self, back: usize) {
        let passed = self.disk.log.iter().rev();
        let mut passed = passed.skip_while(|t| t.end > self.confirmed.bytes());
        let next = passed.find_map(|passed| passed.events.last());
        let since = next.map_or(0, |last| last + 1).saturating_sub(back);
        let since = since.max(self.oldest);
        let left = self.disk.request.map_or(since, |request| request.since);
        self.request(since.min(left));
    }

    /// The stream of a slot that is kept without a backfill begins with a repeat.
    pub fn repeat_kept(&mut self) {
        let disk = &mut self.disk;
        if !disk.letters.rows.is_empty() {
            disk.read_to = Lsn::new(disk.end);
            disk.repeats_to = Some(disk.read_to);
        }
    }

    pub(super) fn is_due_again(&self) -> bool {
        self.disk.again.is_some()
            && self.disk.request.is_none()
            && self.disk.read_to <= self.confirmed
    }

    /// Begins the second read of the table, if it is due. No stream begins before the end of the first one any more.
    pub fn read_again(&mut self) {
        if let Some(since) = self.disk.again.filter(|_| self.is_due_again()) {
            let to = self.disk.read_to;
            (self.disk.again, self.disk.consistent, self.saved) = (None, to, self.saved.max(to));
            self.request(since);
        }
    }

    /// A publisher begins with what is requested: the generation of what it reads, and open letters.
    pub fn begin_table(&mut self) -> (i32, Vec<(i64, Box<str>)>) {
        self.disk.generation = self.disk.new_generation();
        (
            self.disk.generation,
            self.disk.letters.rank(self.disk.generation),
        )
    }

    /// `false`: the slot was taken over, or rows were requested again.
    pub fn note(&mut self, term: (i64, u32), number: u32, reached: &Reached) -> bool {
        let disk = &mut self.disk;
        let is_ours = term == disk.term();
        let request = disk.request.as_mut().filter(|r| r.number == number);
        let Some(request) = request.filter(|_| is_ours) else {
            return false;
        };
        match reached {
            Reached::Row(place, _) => {
                let place = place.0[0].as_ref().expect("each row has a number");
                request.next = place.parse::<usize>().expect("a number") + 1;
            }
            Reached::End => {
                disk.request = None;
                disk.generation += 1;
                disk.read_to = Lsn::new(disk.end);
                disk.repeats_to = Some(disk.again.map_or(disk.read_to, |_| Lsn::new(u64::MAX)));
            }
        }
        true
    }
}
