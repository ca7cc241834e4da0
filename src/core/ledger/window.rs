//! The open rows, in the order in which they were read, and the bounds on their number and bytes. A
//! row is *open* until it is *settled*: acknowledged by the broker, or stored as a dead letter.
//!
//! # Invariants
//!
//! - Each row gets the next [`Seq`], and no number is used twice. So a late report for a row that was
//!   settled, or that belongs to an earlier stream, finds nothing and changes nothing.
//! - The counters are the sums over the open rows.
//! - A row that waits for long does not make the deque grow: it moves into a map of *stragglers*.
//!
//! # Example
//!
//! With `max_rows = 2` the deque has room for three. Row 1 waits, while rows 2 and 3 are settled and
//! leave empty places. Row 4 moves row 1 to the stragglers, where it is still the oldest row.

use std::collections::{BTreeMap, VecDeque};

use super::row::{OpenRow, RowState, Seq, cost_of, store_converted, take_giant_values};
use crate::{
    core::{
        record::{
            giant::{Conversion, Converted},
            lane_id::LaneId,
        },
        wal::position::Lsn,
    },
    fault,
};

#[derive(Debug)]
pub struct RowWindow {
    max_rows: usize,
    max_bytes: u64,
    /// The number of the first place in `recent`.
    base: u64,
    /// A settled row leaves an empty place.
    recent: VecDeque<Option<OpenRow>>,
    /// Open rows with a number below `base`.
    stragglers: BTreeMap<u64, OpenRow>,
    rows: usize,
    bytes: u64,
    /// The part of `bytes` that dead letters take.
    dead_letter_bytes: u64,
    rows_in_sink: usize,
}

impl RowWindow {
    pub(super) fn new(max_rows: usize, max_bytes: u64) -> Self {
        RowWindow {
            max_rows,
            max_bytes,
            base: 1,
            recent: VecDeque::new(),
            stragglers: BTreeMap::new(),
            rows: 0,
            bytes: 0,
            dead_letter_bytes: 0,
            rows_in_sink: 0,
        }
    }

    /// Forgets all rows. The numbers go on.
    pub(super) fn clear(&mut self) {
        let next = self.next_seq().0;
        *self = RowWindow::new(self.max_rows, self.max_bytes);
        self.base = if fault!(CountFromOne) { 1 } else { next };
    }

    /// Returns whether a row of this many bytes may be added. An empty window takes one of any size.
    pub fn has_room(&self, content_bytes: usize) -> bool {
        let fits = self.bytes + cost_of(content_bytes) <= self.max_bytes || fault!(NoByteBound);
        self.rows == 0 || (self.rows < self.max_rows && fits) || fault!(NoBound)
    }

    // A row is large. Inlined, it is built in its place instead of being copied there.
    #[inline(always)]
    pub(super) fn push(&mut self, row: OpenRow) -> Seq {
        let seq = self.next_seq();
        let cost = row.cost();
        self.rows += 1;
        self.bytes += cost;
        self.dead_letter_bytes += if row.letter.is_some() { cost } else { 0 };
        self.recent.push_back(Some(row));
        if self.recent.len() > self.max_rows + self.max_rows / 2 {
            self.free_first_place();
        }
        seq
    }

    #[cold]
    fn free_first_place(&mut self) {
        if let Some(Some(row)) = self.recent.pop_front() {
            self.stragglers.insert(self.base, row);
        }
        self.base += 1;
    }

    #[inline]
    pub(super) fn remove(&mut self, seq: Seq) -> Option<OpenRow> {
        // A row is large, so it is counted in its place and moved only once.
        let row = self.row(seq)?;
        let cost = row.cost();
        let is_dead_letter = row.letter.is_some();
        self.rows_in_sink -= usize::from(row.state == RowState::InSink);
        self.rows -= 1;
        self.bytes -= cost;
        self.dead_letter_bytes -= if is_dead_letter { cost } else { 0 };
        let row = match seq.0.checked_sub(self.base) {
            Some(0) => {
                self.base += 1;
                self.recent.pop_front().flatten()
            }
            Some(index) => self.recent[index as usize].take(),
            None => self.stragglers.remove(&seq.0),
        };
        while let Some(None) = self.recent.front() {
            self.recent.pop_front();
            self.base += 1;
        }
        row
    }

    pub fn row(&self, seq: Seq) -> Option<&OpenRow> {
        match seq.0.checked_sub(self.base) {
            Some(index) => self.recent.get(usize::try_from(index).ok()?)?.as_ref(),
            None => self.stragglers.get(&seq.0),
        }
    }

    fn row_mut(&mut self, seq: Seq) -> Option<&mut OpenRow> {
        match seq.0.checked_sub(self.base) {
            Some(index) => self.recent.get_mut(usize::try_from(index).ok()?)?.as_mut(),
            None => self.stragglers.get_mut(&seq.0),
        }
    }

    /// Returns the open rows, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &OpenRow> {
        self.stragglers.values().chain(self.recent.iter().flatten())
    }

    pub fn oldest(&self) -> Option<&OpenRow> {
        match self.stragglers.first_key_value() {
            Some((_, row)) => Some(row),
            // `remove` leaves no empty place in front.
            None => self.recent.front().and_then(Option::as_ref),
        }
    }

    /// Returns the first open row at or after `from`.
    #[inline]
    pub fn first_from(&self, from: Seq) -> Option<Seq> {
        // The dispatcher mostly asks for the newest row, or for the one after it.
        if from >= self.next_seq() {
            return None;
        }
        if from.0 >= self.base && self.row(from).is_some() {
            return Some(from);
        }
        self.search_from(from)
    }

    fn search_from(&self, from: Seq) -> Option<Seq> {
        if from.0 < self.base
            && let Some((seq, _)) = self.stragglers.range(from.0..).next()
        {
            return Some(Seq(*seq));
        }
        let skip = usize::try_from(from.0.saturating_sub(self.base)).ok()?;
        let found = self
            .recent
            .range(skip.min(self.recent.len())..)
            .position(Option::is_some)?;
        Some(Seq(self.base + (skip + found) as u64))
    }

    pub fn next_seq(&self) -> Seq {
        Seq(self.base + self.recent.len() as u64)
    }

    pub fn rows(&self) -> usize {
        self.rows
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn dead_letter_bytes(&self) -> u64 {
        self.dead_letter_bytes
    }

    pub fn rows_in_sink(&self) -> usize {
        self.rows_in_sink
    }

    /// Counts the settled rows after the oldest open one. A new stream would send them again.
    pub fn settled_early(&self) -> u64 {
        let first = self.first_from(Seq(0));
        let read = first.map_or(0, |first| self.next_seq().0 - first.0);
        read.saturating_sub(self.rows as u64)
    }

    #[inline]
    pub fn state(&self, seq: Seq) -> Option<RowState> {
        self.row(seq).map(|row| row.state)
    }

    /// Returns false if the row is not open.
    pub fn set_state(&mut self, seq: Seq, state: RowState) -> bool {
        let Some(row) = self.row_mut(seq) else {
            return false;
        };
        let was = std::mem::replace(&mut row.state, state);
        self.rows_in_sink += usize::from(state == RowState::InSink);
        self.rows_in_sink -= usize::from(was == RowState::InSink);
        true
    }

    /// Notes that the sink has accepted a waiting row's record.
    pub fn set_in_sink(&mut self, seq: Seq, lane: LaneId, sent_bytes: u64) {
        if let Some(row) = self.row_mut(seq) {
            debug_assert_eq!(row.state, RowState::Waiting, "{seq:?} was offered");
            row.state = RowState::InSink;
            row.lane = Some(lane);
            row.sent_bytes = sent_bytes;
            self.rows_in_sink += 1;
        }
    }

    /// Notes that the sink has given a row's record back. With `isolate`, it is sent alone next time.
    pub fn set_returned(&mut self, seq: Seq, isolate: bool) {
        self.set_state(seq, RowState::Waiting);
        if let Some(row) = self.row_mut(seq) {
            row.isolate = isolate;
        }
    }

    /// Notes the queue of the row's topic.
    pub fn set_lane(&mut self, seq: Seq, lane: LaneId) {
        if let Some(row) = self.row_mut(seq) {
            row.lane = Some(lane);
        }
    }

    /// Notes that the row's acknowledgement ends a tracing span.
    #[cold]
    pub fn set_sampled(&mut self, seq: Seq) {
        if let Some(row) = self.row_mut(seq) {
            row.is_sampled = true;
        }
    }

    /// Lets all rows be sent in batches again, except dead letters that must go alone.
    pub fn clear_isolation(&mut self) {
        let recent = self.recent.iter_mut().flatten();
        for row in self.stragglers.values_mut().chain(recent) {
            row.isolate = false;
        }
    }

    /// Returns whether the row waits for the conversion of a value of more than 1 MiB, which runs
    /// outside the event loop. The first call puts that work into `begun`.
    pub fn awaits_conversion(
        &mut self,
        seq: Seq,
        begun: &mut Option<(Seq, Box<Conversion>)>,
    ) -> bool {
        let Some(row) = self.row_mut(seq) else {
            return false;
        };
        if let Some(conversion) = take_giant_values(row) {
            *begun = Some((seq, conversion));
        }
        row.is_converting()
    }

    /// Stores the result of that work.
    pub fn set_converted(&mut self, seq: Seq, converted: Converted) {
        let Some(row) = self.row_mut(seq) else { return };
        let Some(giant) = &mut row.giant else { return };
        let growth = store_converted(giant, converted);
        if row.letter.is_some() {
            self.dead_letter_bytes += growth;
        }
        self.bytes += growth;
    }

    /// Does nothing, unless a test has planted the fault that confirms a keepalive past open rows.
    #[inline]
    pub(super) fn plant_fault_at_keepalive(&mut self, boundary: Option<Lsn>) {
        if fault!(ConfirmKeepalives) {
            let rows = self.recent.iter_mut().flatten();
            rows.for_each(|row| row.boundary_before = boundary);
        }
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.recent.capacity() + self.stragglers.len()
    }
}
