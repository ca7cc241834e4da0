//! Enters the events of the replication stream into the ledger.
//!
//! The [`Decoder`] says what each frame means. The [`Ledger`] keeps a row *open* until it is settled:
//! acknowledged by the broker, or stored as a dead letter. From the open rows and the commits it
//! derives the LSN that may be confirmed. This file connects the two:
//!
//! | decoded | effect |
//! |---|---|
//! | `Begin` | The ledger opens a transaction |
//! | `Event` | The ledger opens a row, which the caller then sends: see [`StreamReader::on_insert`] |
//! | `Relation` | For an outbox table, the caller has the publication checked before it reads on |
//! | `Commit` | The transaction's end may be confirmed, once all rows before it are settled |
//! | `Keepalive` | Between transactions its LSN counts like a commit's, so an idle slot advances too |
//!
//! # Backpressure
//!
//! The ledger holds a bounded number of rows and bytes. The frame of an event that does not fit is
//! kept as the *pending* frame. The caller must try it again before it reads another frame, or rows
//! would change their order. Meanwhile the socket is not read, which makes the server wait.
//!
//! The first event of a transaction is kept in the same way until the caller admits that transaction.

use std::{ops::Range, sync::Arc, time::Duration};

use anyhow::anyhow;
use bytes::Bytes;
use tracing::info;

use crate::{
    base::{
        error::{Exit, Failure},
        faults::Planted,
    },
    core::{
        clock::Now,
        dead_letter::{DeadLetters, ExistingDeadLetter},
        decode::{Content, Decoded, Decoder, Event, NoEvent},
        ledger::Ledger,
        quiet,
        record::{
            GIANT, catalogue::CatalogueTable, column_types::Types, emitted::Messages,
            mapping::Mapping, relations::Relations, row::Origin, shape::Shape,
        },
        wal::{
            pgoutput::{Relation, Tuple},
            position::{Lsn, PgTime, Position},
        },
    },
    stop,
};

/// What the caller must do after a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowUp {
    Nothing,
    /// Offer the row that was opened to the sink.
    Dispatch,
    /// Send a status update, which the server has requested.
    SendStatus,
    /// Read on only when the publication is known to be unchanged up to this commit record.
    CheckPublication(Lsn),
}

/// Reads the frames of one stream after another.
pub struct StreamReader {
    decoder: Decoder,
    /// The frame whose event did not fit into the ledger, or was not admitted.
    pending: Option<Bytes>,
    /// The ID of the newest transaction, until its first event is admitted.
    unadmitted_xid: Option<u32>,
    /// Rows that `walpost.quiet()` left out since the last `take_quiet_rows`.
    quiet_rows: u64,
    /// Events of `walpost.emit` that no outbox takes, since the last `take_untaken_messages`.
    untaken_messages: u64,
    /// When the newest transaction committed.
    committed_at: PgTime,
    /// When the server sent the newest change. `None` after a keepalive.
    sent_at: Option<PgTime>,
}

impl StreamReader {
    pub fn new(mappings: Vec<Arc<Mapping>>) -> Self {
        StreamReader {
            decoder: Decoder::new(mappings, None),
            pending: None,
            unadmitted_xid: None,
            quiet_rows: 0,
            untaken_messages: 0,
            committed_at: PgTime::new(0),
            sent_at: None,
        }
    }

    /// Starts over for a new stream. `tables` and `types` say what the catalogue has for the outboxes.
    pub fn restart(
        &mut self,
        tables: Vec<CatalogueTable>,
        types: Types,
        quiet_key: Option<quiet::Key>,
    ) {
        self.decoder.restart(tables, types, quiet_key);
        self.pending = None;
        self.sent_at = None;
    }

    /// Applies one frame, the body of a CopyData message, to the ledger. At a transaction's first
    /// event, `admit` gets that transaction's ID, and returns whether its events may be read yet.
    pub fn on_frame(
        &mut self,
        now: Now,
        frame: Bytes,
        ledger: &mut Ledger,
        dead_letters: &mut DeadLetters,
        mut admit: impl FnMut(u32) -> bool,
    ) -> Result<FollowUp, Failure> {
        debug_assert!(self.pending.is_none(), "a frame overtakes the pending one");
        let received = self.decoder.decode(&frame).map_err(protocol_error)?;
        let lsn = received.lsn;
        self.sent_at = Some(received.sent_at);
        let mut is_held = || {
            self.unadmitted_xid.take_if(|xid| admit(*xid));
            self.unadmitted_xid.is_some()
        };
        let follow_up = match with_planted_fault(received.decoded) {
            Decoded::Begin {
                commit_lsn,
                committed_at,
                xid,
            } => self.on_begin(commit_lsn, committed_at, xid, ledger)?,
            Decoded::Event(_) if is_held() => self.keep_pending(frame),
            Decoded::Event(Event {
                position, content, ..
            }) => match content {
                Content::Row { shape, tuple, .. } => {
                    let shape = shape.clone();
                    let range = range_in(&frame, tuple.bytes());
                    let tuple = FramePart { frame, range };
                    self.on_insert(position, shape, tuple, ledger, dead_letters)?
                }
                Content::Message {
                    messages,
                    content,
                    length,
                } => {
                    let messages = messages.clone();
                    let range = range_in(&frame, content);
                    let content = FramePart { frame, range };
                    self.on_message(position, &messages, content, length, ledger, dead_letters)?
                }
            },
            Decoded::NoEvent { position, reason } => {
                self.untaken_messages += u64::from(matches!(reason, NoEvent::UntakenEmit { .. }));
                on_no_event(now, position, &reason, ledger, dead_letters)?
            }
            Decoded::Commit {
                end_lsn,
                quiet_events,
            } => self.on_commit(end_lsn, quiet_events, ledger)?,
            Decoded::Keepalive {
                wal_end,
                reply_requested,
            } => self.on_keepalive(wal_end, reply_requested, ledger),
            Decoded::Relation {
                relation,
                is_catalogue_stale: true,
                ..
            } => return Err(stale_catalogue(&relation)),
            Decoded::Relation { relation, .. } => self.on_relation(&relation),
            Decoded::Ignored => FollowUp::Nothing,
        };
        if self.pending.is_none() {
            ledger.progress_mut().receive(lsn);
        }
        Ok(follow_up)
    }

    fn on_begin(
        &mut self,
        commit_lsn: Lsn,
        committed_at: PgTime,
        xid: u32,
        ledger: &mut Ledger,
    ) -> Result<FollowUp, Failure> {
        self.committed_at = committed_at;
        self.unadmitted_xid = Some(xid);
        let begun = ledger.begin(commit_lsn, committed_at);
        begun.map_err(protocol_error)?;
        Ok(FollowUp::Nothing)
    }

    /// The server describes a table again after any change of the publication, and for harmless reasons too.
    fn on_relation(&self, relation: &Relation) -> FollowUp {
        match self.decoder.open_commit() {
            Some(commit) if self.relations().is_ours(relation) => {
                FollowUp::CheckPublication(commit)
            }
            _ => FollowUp::Nothing,
        }
    }

    /// Opens a row that was inserted into an outbox table. `shape` says what its columns mean.
    ///
    /// A healthy row passes all three conditions. The last two concern only rows that the server
    /// sends a second time, as it does with all unconfirmed rows when a stream restarts.
    #[inline]
    fn on_insert(
        &mut self,
        position: Position,
        shape: Arc<Shape>,
        tuple: FramePart,
        ledger: &mut Ledger,
        dead_letters: &mut DeadLetters,
    ) -> Result<FollowUp, Failure> {
        if !ledger.window().has_room(tuple.range.len()) {
            return Ok(self.keep_pending(tuple.frame));
        }
        ledger
            .read_change(position.ordinal)
            .map_err(protocol_error)?;
        let columns = Tuple::from_bytes(tuple.bytes());
        if let Some(existing) = dead_letters.existing_for(position, &shape, columns) {
            ledger
                .entries_mut()
                .add_row(Origin::Stream, &shape, columns);
            return leave_to_dead_letter(
                position,
                existing,
                shape,
                || tuple.into_owned(),
                ledger,
                dead_letters,
            );
        }
        if ledger.is_already_delivered() {
            ledger
                .entries_mut()
                .add_row(Origin::Stream, &shape, columns);
            return Ok(FollowUp::Nothing);
        }
        ledger
            .open_row(shape, tuple.into_owned())
            .map_err(protocol_error)?;
        Ok(FollowUp::Dispatch)
    }

    /// Converts a logical message to a row, and opens that by the steps of [`Self::on_insert`].
    /// `content` is shorter than `length` if the message is too long for any record.
    fn on_message(
        &mut self,
        position: Position,
        messages: &Messages,
        content: FramePart,
        length: usize,
        ledger: &mut Ledger,
        dead_letters: &mut DeadLetters,
    ) -> Result<FollowUp, Failure> {
        if !ledger.window().has_room(content.range.len()) {
            return Ok(self.keep_pending(content.frame));
        }
        ledger
            .read_change(position.ordinal)
            .map_err(protocol_error)?;
        let (shape, tuple) = messages.row_in_place(content.into_bytes(), length);
        let columns = Tuple::from_bytes(&tuple);
        if let Some(existing) = dead_letters.existing_for(position, &shape, columns) {
            return leave_to_dead_letter(position, existing, shape, || tuple, ledger, dead_letters);
        }
        if ledger.is_already_delivered() {
            return Ok(FollowUp::Nothing);
        }
        ledger.open_row(shape, tuple).map_err(protocol_error)?;
        Ok(FollowUp::Dispatch)
    }

    /// Keeps the frame of the event that was just decoded. It gets the same position at the next try.
    fn keep_pending(&mut self, frame: Bytes) -> FollowUp {
        self.decoder.put_back_event();
        self.pending = Some(frame);
        FollowUp::Nothing
    }

    fn on_commit(
        &mut self,
        end_lsn: Lsn,
        quiet_rows: u64,
        ledger: &mut Ledger,
    ) -> Result<FollowUp, Failure> {
        if quiet_rows > 0 {
            self.quiet_rows += quiet_rows;
            info!(rows = quiet_rows, lsn = %end_lsn, "rows were not published: their transaction called walpost.quiet()");
        }
        ledger.commit(end_lsn).map_err(protocol_error)?;
        Ok(FollowUp::Nothing)
    }

    fn on_keepalive(
        &mut self,
        wal_end: Lsn,
        reply_requested: bool,
        ledger: &mut Ledger,
    ) -> FollowUp {
        self.sent_at = None;
        ledger.keepalive(wal_end);
        if reply_requested {
            FollowUp::SendStatus
        } else {
            FollowUp::Nothing
        }
    }

    pub fn has_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Takes the pending frame, so that the caller can try it again.
    pub fn take_pending(&mut self) -> Option<Bytes> {
        self.pending.take()
    }

    /// Returns how long after its commit the server sent the newest change. Both times come from the
    /// server's clock, so ours may differ from it.
    ///
    /// The lag is zero after a keepalive, which the server sends when it has caught up. An empty
    /// socket would not show that, as the server is often the slower side.
    pub fn lag(&self) -> Duration {
        let since_commit = |at: PgTime| at.micros().saturating_sub(self.committed_at.micros());
        let micros = self.sent_at.map_or(0, since_commit);
        Duration::from_micros(micros.try_into().unwrap_or(0))
    }

    pub fn relations(&self) -> &Relations {
        self.decoder.relations()
    }

    /// Returns the OID of a table that the stream has described since the last call, and whether
    /// its rows are published.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.decoder.take_described()
    }

    pub fn take_quiet_rows(&mut self) -> u64 {
        std::mem::take(&mut self.quiet_rows)
    }

    pub fn take_untaken_messages(&mut self) -> u64 {
        std::mem::take(&mut self.untaken_messages)
    }
}

/// Handles a row that failed on an earlier stream and has a dead letter. The row is not sent, because
/// its dead letter stands in for it, or the row that a resend has published.
#[cold]
fn leave_to_dead_letter(
    position: Position,
    existing: ExistingDeadLetter,
    shape: Arc<Shape>,
    copy_tuple: impl FnOnce() -> Box<[u8]>,
    ledger: &mut Ledger,
    dead_letters: &mut DeadLetters,
) -> Result<FollowUp, Failure> {
    match existing {
        ExistingDeadLetter::Stays => {
            dead_letters.skip_row(ledger);
            if let Some(row) = dead_letters.take_replacement(position)
                && !ledger.is_already_delivered()
            {
                ledger
                    .open_row(row.shape, row.tuple)
                    .map_err(protocol_error)?;
                return Ok(FollowUp::Dispatch);
            }
        }
        ExistingDeadLetter::MustMove { id } => {
            // The row stays open until the dead letter's new position is stored.
            let seq = ledger
                .open_row(shape, copy_tuple())
                .map_err(protocol_error)?;
            dead_letters.move_letter(ledger, seq, id);
        }
    }
    Ok(FollowUp::Nothing)
}

/// Handles an insert or a message that is not published.
fn on_no_event(
    now: Now,
    position: Position,
    reason: &NoEvent<'_>,
    ledger: &mut Ledger,
    dead_letters: &mut DeadLetters,
) -> Result<FollowUp, Failure> {
    match reason {
        NoEvent::UndescribedTable { table_oid } => {
            return Err(protocol_error(format_args!(
                "a row of relation {table_oid} arrived before its description"
            )));
        }
        // Any role may write this message, so it only prompts a query of the dead letters.
        NoEvent::OperatorAction { content } => dead_letters.on_action(now, content),
        NoEvent::QuietRow { shape, tuple } => {
            ledger.entries_mut().add_row(Origin::Stream, shape, *tuple)
        }
        _ => {}
    }
    ledger
        .read_change(position.ordinal)
        .map_err(protocol_error)?;
    Ok(FollowUp::Nothing)
}

/// A row's tuple or a message's content, together with the frame that contains it.
struct FramePart {
    frame: Bytes,
    range: Range<usize>,
}

impl FramePart {
    fn bytes(&self) -> &[u8] {
        &self.frame[self.range.clone()]
    }

    /// Returns the part in memory of its own. An ordinary part is copied, or it would keep the whole
    /// read buffer alive. A frame above [`GIANT`] bytes has a buffer to itself, which is reused.
    #[inline]
    fn into_owned(self) -> Box<[u8]> {
        if self.range.len() <= GIANT {
            return self.bytes().into();
        }
        Vec::from(self.into_bytes()).into()
    }

    /// Returns the part and drops the frame, because only a sole owner can reuse the buffer.
    fn into_bytes(self) -> Bytes {
        self.frame.slice(self.range)
    }
}

/// Returns where `part`, which is a slice of `frame`, lies in it.
fn range_in(frame: &[u8], part: &[u8]) -> Range<usize> {
    let start = part.as_ptr().addr() - frame.as_ptr().addr();
    start..start + part.len()
}

/// Returns its argument. Only a build for tests can plant a fault here, to prove that they notice a
/// lost row: the first one after a table has changed.
#[inline(always)]
fn with_planted_fault(decoded: Decoded<'_>) -> Decoded<'_> {
    match decoded {
        Decoded::Relation {
            is_repeated: true, ..
        } => Planted::LoseAtChange.arm(),
        Decoded::Event(Event {
            position,
            content: Content::Row { .. },
            ..
        }) if Planted::LoseAtChange.strikes() => {
            let reason = NoEvent::Quiet;
            return Decoded::NoEvent { position, reason };
        }
        _ => {}
    }
    decoded
}

/// Returns the transient error that restarts the stream, and so makes the publisher read the catalogue.
fn stale_catalogue(relation: &Relation) -> Failure {
    Failure::Transient(anyhow!(
        "table {}.{} has lost a mapped column since the stream started, or one has a new type; reading the catalogue again",
        relation.namespace,
        relation.name
    ))
}

/// Returns the error for a stream that breaks the protocol. It is fatal, because a guess could lose rows.
fn protocol_error(error: impl std::fmt::Display) -> Failure {
    stop!(
        Exit::Error,
        "internal error: cannot read the replication stream: {error}"
    )
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::{self, Delivery},
        core::{
            decode::tests::{OUTBOX, begin, commit, insert, message, outbox, quiet_key, relation},
            ledger::Seq,
            tests::now,
        },
    };

    /// A reader whose ledger has room for one row.
    struct Fixture {
        reader: StreamReader,
        ledger: Ledger,
        dead_letters: DeadLetters,
    }

    impl Fixture {
        /// Returns a reader that has read the beginning of a transaction.
        fn new() -> Self {
            let settings = config::DeadLetters::default().settings(&Delivery::default());
            let mut reader = StreamReader::new(vec![outbox("message_prefixes = [\"shop\"]")]);
            reader.restart(Vec::new(), Types::default(), Some(quiet_key()));
            let mut fixture = Fixture {
                reader,
                ledger: Ledger::new(1, 1 << 20),
                dead_letters: DeadLetters::new(now(), settings, 1),
            };
            fixture.read(frame(&begin(10)));
            fixture.read(frame(&relation(OUTBOX)));
            fixture
        }

        fn read(&mut self, frame: Bytes) -> FollowUp {
            let (ledger, letters) = (&mut self.ledger, &mut self.dead_letters);
            let read = self
                .reader
                .on_frame(now(), frame, ledger, letters, |_| true);
            read.unwrap()
        }

        fn retry(&mut self) -> FollowUp {
            let pending = self.reader.take_pending().expect("a pending frame");
            self.read(pending)
        }

        /// Settles the only open row, and returns its ordinal.
        fn settle(&mut self) -> u32 {
            let seq = self.ledger.window().next_seq();
            let row = self.ledger.settle(Seq(seq.0 - 1));
            row.expect("an open row").position.ordinal
        }
    }

    fn frame(change: &[u8]) -> Bytes {
        [&b"w"[..], &[0; 24], change].concat().into()
    }

    #[test]
    fn an_event_that_waits_for_room_is_counted_once() {
        let mut stream = Fixture::new();
        let row = insert(OUTBOX, b"{}");
        assert_eq!(stream.read(frame(&row)), FollowUp::Dispatch);
        for (ordinal, next) in [(1, &row), (2, &message("shop", "{}"))] {
            assert_eq!(stream.read(frame(next)), FollowUp::Nothing);
            assert_eq!(stream.retry(), FollowUp::Nothing);
            assert_eq!(stream.settle(), ordinal);
            assert_eq!(stream.retry(), FollowUp::Dispatch);
        }
        // What a quiet transaction leaves out needs no room.
        for change in [message("walpost.quiet", "key"), row, commit(20)] {
            stream.read(frame(&change));
        }
        assert_eq!(stream.settle(), 3);
        assert_eq!(stream.reader.take_quiet_rows(), 1);
    }

    #[test]
    fn a_giant_row_takes_over_the_buffer_of_its_frame() {
        let frame = frame(&insert(OUTBOX, &vec![b'x'; GIANT]));
        let buffer = frame.as_ptr();
        let range = 31..frame.len();
        let part = FramePart { frame, range }.into_bytes();
        let tuple = Vec::from(part);
        assert_eq!(tuple.as_ptr(), buffer);
    }
}
