//! Which rows are open, with their bytes, and how far the slot may move: the only maker of
//! [`ConfirmedLsn`]. No socket, no task, no clock.
//!
//! Why no list of transactions: a row remembers the newest boundary (a commit's end, or a
//! keepalive between transactions) that was received before its transaction began. The slot may
//! stand at the oldest unsettled row's boundary, or, with no row open, at the newest one. So what
//! is settled costs nothing, however long one row in front of it waits.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;

pub use crate::core::wal::position::ConfirmedLsn;
use crate::{
    base::faults::Planted,
    core::{
        receipt::{Delivered, Run},
        record::{
            GIANT,
            giant::{Conversion, Converted},
            hold_key::Release,
            lane_id::LaneId,
            relation::Shape,
            row::Origin,
            stored::{LogPosition, StoredRecord},
        },
        wal::position::{Lsn, PgTime, Position},
    },
    fault,
};

/// A row's number, counted from 1 over the life of the process; a sink's reports name records by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

impl Seq {
    pub fn next(self) -> Seq {
        Seq(self.0 + 1)
    }
}

/// For people.
pub fn row_count(rows: usize) -> String {
    match rows {
        1 => "1 row".into(),
        _ => format!("{rows} rows"),
    }
}

/// Deliberate faults, and the rows that the slot passes with each.
const PASSING: [(Planted, RowState); 2] = [
    (Planted::ConfirmBeforeDelivery, RowState::InSink),
    (Planted::ConfirmUnwritten, RowState::Storing),
];

/// Where an unsettled row is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowState {
    /// To be sent.
    Waiting,
    /// The sink has accepted its record, and will report the result.
    InSink,
    /// What became of it is being written into the table of dead letters.
    Storing,
}

/// What a row's record is made of.
#[derive(Debug)]
pub enum Content {
    /// A row of an outbox table, in the shape that its table had when it was written. The tuple is
    /// its own copy, so that it pins no read buffer.
    Tuple { shape: Arc<Shape>, tuple: Box<[u8]> },
    /// A record as a dead letter keeps it.
    StoredRecord(Box<StoredRecord>),
}

impl Content {
    /// In bytes.
    fn weight(&self) -> usize {
        match self {
            Content::Tuple { tuple, .. } => tuple.len(),
            Content::StoredRecord(stored) => stored.weight(),
        }
    }
}

/// A dead letter that is sent.
#[derive(Debug)]
pub struct DeadLetter {
    pub id: i64,
    /// How often it was sent before.
    pub attempts: i32,
    pub outbox: Box<str>,
    pub event_id: Option<String>,
    /// `None`: an operator sends an event once more.
    pub place: Option<LogPosition>,
    /// The hold that it was taken from, if its key is held.
    pub release: Option<Release>,
    /// Sent once more for an operator.
    pub resend: bool,
    /// It failed before, so it goes alone unless its lane is repaired. Its key stays held meanwhile:
    /// rows of others may pass it.
    pub alone: bool,
}

/// What was taken out of a row's tuple.
#[derive(Debug)]
pub struct Giant {
    /// In bytes: what it had there.
    weight: usize,
    /// The indexes of those columns.
    pub cut: Vec<usize>,
    /// `None`: the conversion is running, and the row has no record yet.
    pub converted: Option<Converted>,
}

/// An unsettled row: all that is needed to send it again.
#[derive(Debug)]
pub struct Row {
    pub origin: Origin,
    /// Of a row of the table: where the slot begins, and the row's running number.
    pub position: Position,
    /// Of a row of the table: when it was read.
    pub committed_at: PgTime,
    pub content: Content,
    pub giant: Option<Box<Giant>>,
    pub letter: Option<Box<DeadLetter>>,
    /// Known once the row was mapped.
    pub lane: Option<LaneId>,
    /// Bytes of key and payload, known once the sink has accepted the record.
    pub sent_bytes: u64,
    /// The record is to be sent in isolation: it failed, by its own fault or by that of its batch.
    pub isolate: bool,
    /// Its acknowledgement ends a span. Known once the sink has accepted the record.
    pub is_sampled: bool,
    pub state: RowState,
    /// The newest boundary before its transaction.
    boundary_before: Option<Lsn>,
}

/// What a row costs beside its bytes: its slot here and the allocation's overhead.
const ROW_OVERHEAD: u64 = 96;

impl Row {
    fn cost(content: usize) -> u64 {
        content as u64 + ROW_OVERHEAD
    }

    /// Returns its name in a receipt. Rows of a table and resends have none.
    pub fn name(&self, generation: i32) -> Option<Run> {
        let position = self.position;
        let place = match (&self.letter, self.origin) {
            (Some(letter), _) => letter.place?,
            (None, Origin::Stream) => LogPosition {
                generation,
                position,
            },
            (None, _) => return None,
        };
        Some(Run::of(place, self.committed_at, self.letter.is_some()))
    }

    pub fn is_converting(&self) -> bool {
        self.giant.is_some() && self.converted().is_none()
    }

    pub fn converted(&self) -> Option<&Converted> {
        self.giant.as_ref()?.converted.as_ref()
    }

    /// The value of its record, if that is giant and can be shared.
    pub fn giant_value(&self) -> Option<&Bytes> {
        let value = match (&self.content, self.converted()) {
            (Content::StoredRecord(stored), _) => stored.payload.as_ref(),
            (_, Some(Converted::Value(value, _))) => Some(value),
            _ => None,
        };
        value.filter(|value| value.len() > GIANT)
    }
}

/// Takes giant values out of the row's tuple, once.
fn take_giant(row: &mut Row) -> Option<Box<Conversion>> {
    let Content::Tuple { shape, tuple } = &mut row.content else {
        return None;
    };
    let before = tuple.len();
    if before <= GIANT {
        return None;
    }
    let read = (row.origin, row.position, row.committed_at);
    let conversion = Conversion::take(shape, tuple, GIANT, read)?;
    row.giant = Some(Box::new(Giant {
        weight: before - tuple.len(),
        cut: conversion.cut().to_vec(),
        converted: None,
    }));
    Some(Box::new(conversion))
}

#[derive(Debug)]
struct Transaction {
    commit_lsn: Lsn,
    committed_at: PgTime,
    ordinal: u32,
}

impl Transaction {
    /// A server that was set back to an older state writes another transaction at the same position.
    fn is(&self, other: &Transaction) -> bool {
        (self.commit_lsn, self.committed_at) == (other.commit_lsn, other.committed_at)
    }
}

/// The stream breaks its own order; the server or our reading of it is at fault.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutOfTurn {
    #[error("a transaction begins inside another one")]
    Begin,
    #[error("a change or a commit outside of a transaction")]
    NoTransaction,
    #[error("a transaction ends at {end}, but {boundary} was reached before")]
    Backwards { end: Lsn, boundary: Lsn },
}

#[derive(Debug)]
pub struct Ledger {
    max_rows: usize,
    max_bytes: u64,
    /// Rows `base..base + window.len()`, settled ones empty.
    base: u64,
    window: VecDeque<Option<Row>>,
    /// Unsettled rows older than the window: it does not grow behind one that waits.
    stragglers: BTreeMap<u64, Row>,
    rows: usize,
    bytes: u64,
    /// Of these bytes, what dead letters take.
    letter_bytes: u64,
    in_sink: usize,
    transaction: Option<Transaction>,
    /// An earlier stream ended inside this transaction, with all of its rows up to the ordinal settled.
    settled: Option<Transaction>,
    /// The rows that receipts name, until the stream has passed them.
    delivered: Option<Box<Delivered>>,
    /// Boundaries below the slot's own position come from where the server starts to read.
    start: Lsn,
    boundary: Option<Lsn>,
    /// The same of the last transaction with a row.
    rows_to: Option<Lsn>,
    received: Lsn,
    /// The newest boundary that a check of slot and publication has verified.
    verified_lsn: Option<Lsn>,
    /// No position beyond it is confirmed before the server's own record of it is raised.
    reserved: Lsn,
    /// Boundaries before rows that are in the table of dead letters, and where the log stood when
    /// that was durable. A position that passes such a row is at or above the latter: a standby that has the position has
    /// the letter too. Both rise from one to the next: there may be very many while one row waits.
    stored: VecDeque<(Option<Lsn>, Lsn)>,
    confirmed: Option<ConfirmedLsn>,
}

impl Ledger {
    /// `max_rows` and `max_bytes` bound what is open; a single larger row is taken alone.
    pub fn new(max_rows: usize, max_bytes: u64) -> Self {
        Ledger {
            max_rows,
            max_bytes,
            base: 1,
            window: VecDeque::new(),
            stragglers: BTreeMap::new(),
            rows: 0,
            bytes: 0,
            letter_bytes: 0,
            in_sink: 0,
            transaction: None,
            settled: None,
            delivered: None,
            start: Lsn::ZERO,
            boundary: None,
            rows_to: None,
            received: Lsn::ZERO,
            verified_lsn: None,
            reserved: Lsn::ZERO,
            stored: VecDeque::new(),
            confirmed: None,
        }
    }

    /// A new stream from a slot that stands at `start`, with positions up to `reserved` recorded as
    /// ours: open rows are forgotten, the server will send them again. Sequence numbers go on, so
    /// reports for rows of the earlier stream are ignored.
    pub fn restart(&mut self, start: Lsn, reserved: Lsn) {
        let base = match fault!(CountFromOne) {
            true => 1,
            false => self.next_seq().0,
        };
        *self = Ledger {
            base,
            start,
            reserved,
            settled: self.settled.take(),
            ..Ledger::new(self.max_rows, self.max_bytes)
        };
    }

    /// Before a restart. Rows that were settled inside the open transaction are not sent again: a
    /// transaction that ends the stream each time would fill its topics with them. `false`: another
    /// publisher may have sent rows since, or the server is another one, and all rows are sent again.
    pub fn keep_settled(&mut self, continues: bool) {
        if !continues && !fault!(KeepAllSettled) {
            self.settled = None;
            return;
        }
        let Some(mut open) = self.transaction.take() else {
            return;
        };
        let mut rows = self.stragglers.values().chain(self.window.iter().flatten());
        let of_it = |row: &&Row| row.letter.is_none() && row.position.commit == open.commit_lsn;
        if let Some(first) = rows.find(of_it) {
            open.ordinal = first.position.ordinal - 1;
        }
        if let Some(before) = self.settled.as_ref().filter(|before| before.is(&open)) {
            open.ordinal = open.ordinal.max(before.ordinal);
        }
        self.settled = Some(open);
    }

    /// After a restart: skips these rows, and no others. What became of the dead letters among them
    /// was durable when the log stood at `durable`.
    pub fn skip_delivered(&mut self, delivered: Delivered, durable: Lsn) {
        // A standby that still has them open must not get a slot that has passed their receipts.
        if delivered.has_letters() {
            self.pass_letter(durable);
        }
        (self.settled, self.delivered) = (None, Some(Box::new(delivered)));
    }

    /// The row counted last was settled in an earlier stream.
    pub fn was_settled(&self) -> bool {
        match (&self.settled, &self.delivered, &self.transaction) {
            (Some(settled), _, Some(open)) => settled.is(open) && open.ordinal <= settled.ordinal,
            (_, Some(delivered), Some(open)) => {
                let (commit, ordinal) = (open.commit_lsn, open.ordinal);
                delivered.contains(Position { commit, ordinal }, open.committed_at)
            }
            _ => false,
        }
    }

    pub fn begin(&mut self, commit_lsn: Lsn, committed_at: PgTime) -> Result<(), OutOfTurn> {
        if self.transaction.is_some() {
            return Err(OutOfTurn::Begin);
        }
        self.transaction = Some(Transaction {
            commit_lsn,
            committed_at,
            ordinal: 0,
        });
        Ok(())
    }

    /// Counts an Insert or a transactional Message, ours or not.
    pub fn next_position(&mut self) -> Result<Position, OutOfTurn> {
        let open = self.transaction.as_mut().ok_or(OutOfTurn::NoTransaction)?;
        open.ordinal += 1;
        Ok(Position {
            commit: open.commit_lsn,
            ordinal: open.ordinal,
        })
    }

    /// Keeps the row at the position counted last until it is settled.
    pub fn open_row(&mut self, shape: Arc<Shape>, tuple: Box<[u8]>) -> Result<Seq, OutOfTurn> {
        let open = self.transaction.as_ref().ok_or(OutOfTurn::NoTransaction)?;
        // With a row before them they are sent again, too: what repeats is a suffix.
        self.settled.take_if(|settled| !settled.is(open));
        let position = Position {
            commit: open.commit_lsn,
            ordinal: open.ordinal,
        };
        let content = Content::Tuple { shape, tuple };
        Ok(self.open(Origin::Stream, position, open.committed_at, content))
    }

    /// Keeps a letter that is sent until what became of it is written.
    pub fn open_letter(
        &mut self,
        origin: Origin,
        committed_at: PgTime,
        content: Content,
        letter: DeadLetter,
    ) -> Seq {
        let nowhere = Position {
            commit: Lsn::ZERO,
            ordinal: 0,
        };
        let position = letter.place.map_or(nowhere, |place| place.position);
        self.letter_bytes += Row::cost(content.weight());
        let seq = self.open(origin, position, committed_at, content);
        if let Some(row) = self.row_mut(seq) {
            row.letter = Some(Box::new(letter));
        }
        seq
    }

    /// Keeps a row, of whatever origin, until it is settled.
    pub fn open(
        &mut self,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
        content: Content,
    ) -> Seq {
        let seq = self.next_seq();
        self.rows += 1;
        self.bytes += Row::cost(content.weight());
        self.window.push_back(Some(Row {
            origin,
            position,
            committed_at,
            content,
            giant: None,
            letter: None,
            lane: None,
            sent_bytes: 0,
            isolate: false,
            is_sampled: false,
            state: RowState::Waiting,
            boundary_before: self.boundary,
        }));
        self.shorten_window();
        seq
    }

    /// A row that waits long is moved out of the window once the window holds half as much again as
    /// may be open; each row moves at most once.
    fn shorten_window(&mut self) {
        while self.window.len() > self.max_rows + self.max_rows / 2 {
            if let Some(Some(row)) = self.window.pop_front() {
                self.stragglers.insert(self.base, row);
            }
            self.base += 1;
        }
    }

    /// The end of the open transaction: the position just behind its commit record. The commit
    /// record's own position would have the server send the transaction again.
    pub fn commit(&mut self, end: Lsn) -> Result<(), OutOfTurn> {
        let open = self.transaction.take().ok_or(OutOfTurn::NoTransaction)?;
        if let Some(boundary) = self.boundary.filter(|b| end < *b) {
            return Err(OutOfTurn::Backwards { end, boundary });
        }
        self.reach(end);
        if open.ordinal > 0 {
            self.rows_to = Some(end);
        }
        Ok(())
    }

    /// Rows were read that a slot which stood there has not passed.
    pub fn is_beyond(&self, slot: Option<Lsn>) -> bool {
        let open = self.transaction.as_ref();
        open.is_some_and(|open| open.ordinal > 0) || self.rows_to > slot
    }

    /// All that committed at or before `wal_end` was sent. Within a transaction it says nothing.
    pub fn keepalive(&mut self, wal_end: Lsn) {
        self.receive(wal_end);
        if self.transaction.is_none() {
            self.reach(wal_end);
            if fault!(ConfirmKeepalives) {
                let rows = self.window.iter_mut().flatten();
                rows.for_each(|row| row.boundary_before = self.boundary);
            }
        }
    }

    /// The newest position the stream was received up to.
    pub fn receive(&mut self, position: Lsn) {
        self.received = self.received.max(position);
    }

    fn reach(&mut self, boundary: Lsn) {
        self.receive(boundary);
        if self.delivered.is_some() {
            self.drop_passed_names(boundary);
        }
        if boundary >= self.start {
            self.boundary = self.boundary.max(Some(boundary));
        }
    }

    #[cold]
    fn drop_passed_names(&mut self, boundary: Lsn) {
        self.delivered.take_if(|rows| rows.ends_before(boundary));
    }

    /// The broker has the row. `None` when it isn't open: settled before, or of an older stream.
    pub fn settle(&mut self, seq: Seq) -> Option<Row> {
        // Counted where it lies: a row is large, and is moved only once.
        let row = self.row(seq)?;
        let giant = row.giant.as_ref().map_or(0, |giant| giant.weight);
        let cost = Row::cost(row.content.weight() + giant);
        let (is_letter, state) = (row.letter.is_some(), row.state);
        self.rows -= 1;
        self.bytes -= cost;
        self.letter_bytes -= if is_letter { cost } else { 0 };
        self.in_sink -= usize::from(state == RowState::InSink);
        let row = match seq.0.checked_sub(self.base) {
            Some(0) => {
                self.base += 1;
                self.window.pop_front().flatten()
            }
            Some(index) => self.window[index as usize].take(),
            None => self.stragglers.remove(&seq.0),
        };
        while let Some(None) = self.window.front() {
            self.window.pop_front();
            self.base += 1;
        }
        row
    }

    /// The row is in the table of dead letters, or what became of its letter is; that was durable
    /// when the log stood at `durable`.
    pub fn settle_written(&mut self, seq: Seq, durable: Lsn) -> Option<Row> {
        let row = self.settle(seq)?;
        let mut last = (row.boundary_before, durable);
        // One that was durable later and has an earlier boundary says all that they do.
        while let Some((boundary_before, at)) = self.stored.back()
            && (*boundary_before >= last.0 || *at >= last.1)
        {
            last = (last.0.min(*boundary_before), last.1.max(*at));
            self.stored.pop_back();
        }
        self.stored.push_back(last);
        Some(row)
    }

    /// The row counted last is a dead letter since an earlier stream; that was durable when the log stood at
    /// `durable`, which no letter written since is below.
    pub fn pass_letter(&mut self, durable: Lsn) {
        if fault!(PassKnown) {
            return;
        }
        let first = self
            .stored
            .front()
            .map(|(boundary_before, _)| *boundary_before);
        if first.is_none_or(|first| self.boundary < first) {
            self.stored.push_front((self.boundary, durable));
        }
    }

    /// Rows behind an open one that are done: should the stream begin again, they come again.
    pub fn settled_early(&self) -> u64 {
        let first = self.first_from(Seq(0));
        let read = first.map_or(0, |first| self.next_seq().0 - first.0);
        read.saturating_sub(self.rows as u64)
    }

    pub fn row(&self, seq: Seq) -> Option<&Row> {
        match seq.0.checked_sub(self.base) {
            Some(index) => self.window.get(usize::try_from(index).ok()?)?.as_ref(),
            None => self.stragglers.get(&seq.0),
        }
    }

    fn row_mut(&mut self, seq: Seq) -> Option<&mut Row> {
        match seq.0.checked_sub(self.base) {
            Some(index) => self.window.get_mut(usize::try_from(index).ok()?)?.as_mut(),
            None => self.stragglers.get_mut(&seq.0),
        }
    }

    #[inline]
    pub fn state(&self, seq: Seq) -> Option<RowState> {
        self.row(seq).map(|row| row.state)
    }

    /// Notes where an open row went; `false` when it isn't open.
    pub fn set_state(&mut self, seq: Seq, state: RowState) -> bool {
        let Some(row) = self.row_mut(seq) else {
            return false;
        };
        let was = std::mem::replace(&mut row.state, state);
        self.in_sink += usize::from(state == RowState::InSink);
        self.in_sink -= usize::from(was == RowState::InSink);
        true
    }

    /// Whether the row waits for the conversion of a giant payload. The first call puts that work into `begun`.
    pub fn converts(&mut self, seq: Seq, begun: &mut Option<(Seq, Box<Conversion>)>) -> bool {
        let Some(row) = self.row_mut(seq) else {
            return false;
        };
        if let Some(conversion) = take_giant(row) {
            *begun = Some((seq, conversion));
        }
        row.is_converting()
    }

    /// A result for a row of an earlier stream is dropped.
    pub fn set_converted(&mut self, seq: Seq, converted: Converted) {
        let Some(Row {
            giant: Some(giant),
            letter,
            ..
        }) = self.row_mut(seq)
        else {
            return;
        };
        // Escapes and base64 make a value longer than it was in its row.
        let growth = match &converted {
            Converted::Value(value, ..) => value.len().saturating_sub(giant.weight),
            _ => 0,
        };
        giant.weight += growth;
        giant.converted = Some(converted);
        if letter.is_some() {
            self.letter_bytes += growth as u64;
        }
        self.bytes += growth as u64;
    }

    pub fn set_lane(&mut self, seq: Seq, lane: LaneId) {
        if let Some(row) = self.row_mut(seq) {
            row.lane = Some(lane);
        }
    }

    /// Notes that the sink has accepted a waiting row's record.
    pub fn set_in_sink(&mut self, seq: Seq, lane: LaneId, sent_bytes: u64) {
        if let Some(row) = self.row_mut(seq) {
            debug_assert_eq!(row.state, RowState::Waiting, "{seq:?} was offered");
            (row.state, row.lane, row.sent_bytes) = (RowState::InSink, Some(lane), sent_bytes);
            self.in_sink += 1;
        }
    }

    #[cold]
    pub fn set_sampled(&mut self, seq: Seq) {
        if let Some(row) = self.row_mut(seq) {
            row.is_sampled = true;
        }
    }

    /// Notes that the sink has given a row's record back.
    pub fn set_returned(&mut self, seq: Seq, isolate: bool) {
        self.set_state(seq, RowState::Waiting);
        if let Some(row) = self.row_mut(seq) {
            row.isolate = isolate;
        }
    }

    /// Lets all rows go in batches again. [`DeadLetter::alone`] still applies.
    pub fn clear_isolation(&mut self) {
        let window = self.window.iter_mut().flatten();
        for row in self.stragglers.values_mut().chain(window) {
            row.isolate = false;
        }
    }

    /// The first open row at or after `from`, in commit order.
    #[inline]
    pub fn first_from(&self, from: Seq) -> Option<Seq> {
        // A walk mostly stands at the newest row, or behind it.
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
            .window
            .range(skip.min(self.window.len())..)
            .position(Option::is_some)?;
        Some(Seq(self.base + (skip + found) as u64))
    }

    /// The oldest open row.
    pub fn oldest(&self) -> Option<&Row> {
        match self.stragglers.first_key_value() {
            Some((_, row)) => Some(row),
            // Settling leaves no empty place in front.
            None => self.window.front().and_then(Option::as_ref),
        }
    }

    /// The number that the next row gets.
    pub fn next_seq(&self) -> Seq {
        Seq(self.base + self.window.len() as u64)
    }

    /// Whether a row of this many bytes may be opened now.
    pub fn has_room(&self, tuple: usize) -> bool {
        let fits = self.bytes + Row::cost(tuple) <= self.max_bytes || fault!(NoByteBound);
        self.rows == 0 || (self.rows < self.max_rows && fits) || fault!(NoBound)
    }

    pub fn rows(&self) -> usize {
        self.rows
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn letter_bytes(&self) -> u64 {
        self.letter_bytes
    }

    /// Counts the open rows whose records the sink has.
    pub fn in_sink(&self) -> usize {
        self.in_sink
    }

    pub fn in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Commit record of the open transaction.
    pub fn open_commit(&self) -> Option<Lsn> {
        self.transaction.as_ref().map(|open| open.commit_lsn)
    }

    pub fn received(&self) -> Lsn {
        self.received
    }

    /// Every row before this position was read, also of a transaction that is still open: it may have more
    /// rows than there is room for.
    pub fn read_up_to(&self) -> Position {
        match &self.transaction {
            Some(open) => Position {
                commit: open.commit_lsn,
                ordinal: open.ordinal + 1,
            },
            None => Position {
                commit: self.boundary.unwrap_or(Lsn::ZERO),
                ordinal: 0,
            },
        }
    }

    /// The newest boundary received, settled or not.
    pub fn boundary(&self) -> Option<Lsn> {
        self.boundary
    }

    /// The newest boundary with every row before it settled.
    pub fn settled_lsn(&self) -> Option<Lsn> {
        self.before_letters(self.settled_to())
    }

    /// As far as open rows let it.
    pub fn settled_to(&self) -> Option<Lsn> {
        for (fault, passed) in PASSING {
            if fault.is_on() {
                let mut rows = self.stragglers.values().chain(self.window.iter().flatten());
                let oldest = rows.find(|row| row.state != passed);
                return oldest.map_or(self.boundary, |row| row.boundary_before);
            }
        }
        self.oldest()
            .map_or(self.boundary, |row| row.boundary_before)
    }

    /// The slot waits until the stream has come to where dead letters were written.
    pub fn is_held_back(&self) -> bool {
        let settled = self.settled_to();
        self.before_letters(settled) < settled
    }

    /// For a stream that can never come to where its dead letters were written: they no longer hold the position back.
    /// Returns where that is. Standbys must have the log up to there before the slot moves.
    #[must_use]
    pub fn release_letters(&mut self) -> Lsn {
        let last = self.stored.drain(..).next_back();
        last.map_or(Lsn::ZERO, |(_, durable)| durable)
    }

    /// As far as letters let it: see `stored`.
    fn before_letters(&self, position: Option<Lsn>) -> Option<Lsn> {
        match self.stored.is_empty() {
            true => position,
            false => self.search_letters(position),
        }
    }

    /// Apart from its caller, which is then short enough to be inlined.
    #[cold]
    fn search_letters(&self, mut position: Option<Lsn>) -> Option<Lsn> {
        loop {
            let is_durable = |(_, durable): &(_, Lsn)| position >= Some(*durable);
            let next = self.stored.partition_point(is_durable);
            match self.stored.get(next) {
                Some((boundary_before, _)) if *boundary_before < position => {
                    position = *boundary_before
                }
                _ => return position,
            }
        }
    }

    /// A check of slot and publication that began when `boundary` was settled has succeeded.
    pub fn verify_to(&mut self, boundary: Option<Lsn>) {
        assert!(
            boundary <= self.boundary,
            "{boundary:?} was not received: {:?}",
            self.boundary
        );
        self.verified_lsn = self.verified_lsn.max(boundary);
    }

    pub fn verified_lsn(&self) -> Option<Lsn> {
        self.verified_lsn
    }

    /// Something is settled that no check has verified yet.
    pub fn wants_check(&self) -> bool {
        self.settled_lsn() > self.verified_lsn
    }

    pub fn reserved(&self) -> Lsn {
        self.reserved
    }

    /// The record on the server reaches so far now.
    pub fn reserve(&mut self, reserved: Lsn) {
        self.reserved = self.reserved.max(reserved);
    }

    /// What the server may be told. Both bounds are boundaries received on this connection, and
    /// all before the lower one is settled.
    pub fn confirmed(&mut self) -> Option<ConfirmedLsn> {
        let now = self
            .before_letters(self.settled_lsn().min(self.verified_lsn))
            .map(ConfirmedLsn::of_ledger);
        if now.is_some_and(|now| now.lsn() > self.reserved) {
            return self.confirmed;
        }
        // The verdict has to find these faults, not the assertion.
        if PASSING.iter().any(|(fault, _)| fault.is_on()) && now < self.confirmed {
            return self.confirmed;
        }
        assert!(
            now >= self.confirmed,
            "the confirmed position would move back: {:?} -> {now:?}",
            self.confirmed
        );
        self.confirmed = now;
        while let Some((_, durable)) = self.stored.front()
            && now.is_some_and(|now| now.lsn() >= *durable)
        {
            self.stored.pop_front();
        }
        now
    }
}

#[cfg(test)]
mod tests;
