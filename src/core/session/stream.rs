//! Decodes the replication stream into the ledger's rows and transaction boundaries.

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
        dead_letter::{DeadLetters, StreamRow},
        ledger::Ledger,
        quiet::{self, Quiet},
        record::{
            GIANT,
            emitted::{self, Messages},
            relation::{Mapping, Relations, Shape, Table, Types},
            today::Today,
        },
        wal::{
            pgoutput::{Change, Relation, Tuple, message::ServerMessage},
            position::{Lsn, PgTime},
        },
    },
    stop,
};

/// What the caller must do after a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowUp {
    Nothing,
    /// Dispatch the row that was opened.
    Dispatch,
    /// Send a status update, which the server has requested.
    SendStatus,
}

/// Reads the messages of one stream after another.
///
/// A message whose row does not fit in the ledger is kept as the pending frame. No other message
/// may be read before it, or rows would change their order.
pub struct StreamReader {
    relations: Relations,
    quiet: Quiet,
    pending: Option<Bytes>,
    /// Rows that `walpost.quiet()` left out since the last `take_quiet_rows`.
    quiet_rows: u64,
    /// Events of `walpost.emit` that no mapping takes, since the last `take_untaken_messages`.
    untaken_messages: u64,
    /// When the newest transaction committed, and when the server sent the last message.
    committed_at: PgTime,
    sent_at: Option<PgTime>,
}

impl StreamReader {
    pub fn new(mappings: Vec<Arc<Mapping>>) -> Self {
        StreamReader {
            relations: Relations::new(mappings),
            quiet: Quiet::default(),
            pending: None,
            quiet_rows: 0,
            untaken_messages: 0,
            committed_at: PgTime::new(0),
            sent_at: None,
        }
    }

    /// Starts over for a new stream, which describes its tables again.
    pub fn restart(&mut self, tables: Vec<Today>, types: Types, quiet_key: Option<quiet::Key>) {
        self.relations.restart(tables, types);
        self.quiet = Quiet::new(quiet_key);
        (self.pending, self.sent_at) = (None, None);
    }

    /// Returns how long after its commit the server sent the newest change. Both times are the
    /// server's, so its clock may differ from ours.
    ///
    /// Zero after a keepalive, which the server sends when it has caught up. An empty socket would
    /// not show that, as the server is often the slower side.
    pub fn lag(&self) -> Duration {
        let since_commit = |at: PgTime| at.micros().saturating_sub(self.committed_at.micros());
        let micros = self.sent_at.map_or(0, since_commit);
        Duration::from_micros(micros.try_into().unwrap_or(0))
    }

    pub fn relations(&self) -> &Relations {
        &self.relations
    }

    pub fn has_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Takes the frame that did not fit, so that the caller can try it again.
    pub fn take_pending(&mut self) -> Option<Bytes> {
        self.pending.take()
    }

    /// Returns the OID of a table that the stream has described since the last call, and whether
    /// its rows are published.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.relations.take_described()
    }

    pub fn take_quiet_rows(&mut self) -> u64 {
        std::mem::take(&mut self.quiet_rows)
    }

    pub fn take_untaken_messages(&mut self) -> u64 {
        std::mem::take(&mut self.untaken_messages)
    }

    /// Reads the body of one CopyData message.
    pub fn on_frame(
        &mut self,
        now: Now,
        frame: Bytes,
        ledger: &mut Ledger,
        dead_letters: &mut DeadLetters,
    ) -> Result<FollowUp, Failure> {
        debug_assert!(self.pending.is_none(), "a frame overtakes the pending one");
        let (wal_start, data) = match ServerMessage::parse(&frame).map_err(protocol_error)? {
            ServerMessage::XLogData {
                wal_start,
                sent_at,
                data,
                ..
            } => {
                self.sent_at = Some(sent_at);
                (wal_start, data)
            }
            ServerMessage::Keepalive {
                wal_end,
                reply_requested,
                ..
            } => {
                self.sent_at = None;
                ledger.keepalive(wal_end);
                return Ok(if reply_requested {
                    FollowUp::SendStatus
                } else {
                    FollowUp::Nothing
                });
            }
        };
        let follow_up = match Change::parse(data).map_err(protocol_error)? {
            Change::Insert { relation, tuple } => {
                let tuple = tuple.bytes();
                let shape = self.published_shape(relation)?;
                if shape.is_some() && !ledger.window().has_room(tuple.len()) {
                    self.pending = Some(frame);
                    return Ok(FollowUp::Nothing);
                }
                let start = tuple.as_ptr().addr() - frame.as_ptr().addr();
                let range = start..start + tuple.len();
                on_insert(shape, frame, range, ledger, dead_letters)?
            }
            Change::Message {
                transactional: true,
                prefix,
                content,
                length,
                ..
            } => {
                if let Some(messages) = self.relations.messages_of(prefix).cloned() {
                    if !ledger.window().has_room(content.len()) {
                        self.pending = Some(frame);
                        return Ok(FollowUp::Nothing);
                    }
                    let content = frame.slice_ref(content);
                    // The row can take over the buffer only if it has no other owner.
                    drop(frame);
                    self.on_emitted(&messages, content, length, ledger, dead_letters)?
                } else {
                    // Any role may write this message, so it only prompts a look at the table.
                    if prefix == emitted::COMMAND {
                        dead_letters.on_action(now, content);
                    }
                    self.untaken_messages += u64::from(prefix == emitted::PREFIX);
                    self.quiet.hear(prefix, content);
                    ledger.next_position().map_err(protocol_error)?;
                    FollowUp::Nothing
                }
            }
            Change::Begin {
                commit_lsn,
                committed_at,
                ..
            } => {
                self.committed_at = committed_at;
                let begun = ledger.begin(commit_lsn, committed_at);
                begun.map_err(protocol_error)?;
                FollowUp::Nothing
            }
            Change::Commit { end_lsn, .. } => {
                self.on_commit(end_lsn, ledger)?;
                FollowUp::Nothing
            }
            Change::Relation(relation) => {
                self.on_relation(&relation, ledger)?;
                FollowUp::Nothing
            }
            Change::Message { .. } | Change::Ignored(_) => FollowUp::Nothing,
        };
        ledger.progress_mut().receive(wal_start);
        Ok(follow_up)
    }

    /// Returns the shape of an inserted row, or `None` if the row is not published.
    fn published_shape(&mut self, relation: u32) -> Result<Option<Arc<Shape>>, Failure> {
        match self.relations.table(relation) {
            Some(Table::Other) => Ok(None),
            Some(Table::Ours(_)) if self.quiet.leaves_out() => Ok(None),
            Some(Table::Ours(shape)) => Ok(Some(shape.clone())),
            None => Err(protocol_error(format_args!(
                "a row of relation {relation} arrived before its description"
            ))),
        }
    }

    /// Opens a row for a logical message whose prefix belongs to an outbox.
    fn on_emitted(
        &mut self,
        messages: &Messages,
        content: Bytes,
        length: usize,
        ledger: &mut Ledger,
        dead_letters: &mut DeadLetters,
    ) -> Result<FollowUp, Failure> {
        let position = ledger.next_position().map_err(protocol_error)?;
        if self.quiet.leaves_out() {
            return Ok(FollowUp::Nothing);
        }
        let (shape, tuple) = messages.row_in_place(content, length);
        let action =
            dead_letters.on_stream_row(ledger, position, &shape, Tuple::from_bytes(&tuple));
        open_row(action, shape, || tuple, ledger, dead_letters)
    }

    fn on_commit(&mut self, end_lsn: Lsn, ledger: &mut Ledger) -> Result<(), Failure> {
        if let Some(rows @ 1..) = self.quiet.commit() {
            self.quiet_rows += rows;
            info!(rows, lsn = %end_lsn, "rows were not published: their transaction called walpost.quiet()");
        }
        ledger.commit(end_lsn).map_err(protocol_error)
    }

    fn on_relation(&mut self, relation: &Relation, ledger: &Ledger) -> Result<(), Failure> {
        if self.relations.table(relation.id).is_some() {
            Planted::LoseAtChange.arm();
        }
        let commit = ledger.open_commit().unwrap_or(Lsn::ZERO);
        if self.relations.learn(relation, commit) {
            return Ok(());
        }
        Err(Failure::Transient(anyhow!(
            "table {}.{} has lost a mapped column since the stream started, or one has a new type; reading the catalogue again",
            relation.namespace,
            relation.name
        )))
    }
}

/// Counts an insert, and opens its row if it has a `shape`. `range`: the tuple within the frame.
fn on_insert(
    shape: Option<Arc<Shape>>,
    frame: Bytes,
    range: Range<usize>,
    ledger: &mut Ledger,
    dead_letters: &mut DeadLetters,
) -> Result<FollowUp, Failure> {
    let position = ledger.next_position().map_err(protocol_error)?;
    let Some(shape) = shape else {
        return Ok(FollowUp::Nothing);
    };
    if Planted::LoseAtChange.strikes() {
        return Ok(FollowUp::Nothing);
    }
    let tuple = Tuple::from_bytes(&frame[range.clone()]);
    let action = dead_letters.on_stream_row(ledger, position, &shape, tuple);
    open_row(action, shape, || owned(frame, range), ledger, dead_letters)
}

/// Opens the row at the position that was counted last, unless `action` skips it.
fn open_row(
    action: StreamRow,
    shape: Arc<Shape>,
    tuple: impl FnOnce() -> Box<[u8]>,
    ledger: &mut Ledger,
    dead_letters: &mut DeadLetters,
) -> Result<FollowUp, Failure> {
    if let StreamRow::Skip = action {
        return Ok(FollowUp::Nothing);
    }
    let seq = ledger.open_row(shape, tuple()).map_err(protocol_error)?;
    if let StreamRow::Move(id) = action {
        dead_letters.move_letter(ledger, seq, id);
        return Ok(FollowUp::Nothing);
    }
    Ok(FollowUp::Dispatch)
}

/// Copies a part of the frame. A giant frame has a buffer of its own, which is reused instead.
fn owned(frame: Bytes, range: Range<usize>) -> Box<[u8]> {
    if range.len() <= GIANT {
        return frame[range].into();
    }
    let part = frame.slice(range);
    drop(frame);
    Vec::from(part).into()
}

/// Returns the error for a stream that breaks the protocol. It ends the process: a guess could
/// lose rows.
fn protocol_error(error: impl std::fmt::Display) -> Failure {
    stop!(
        Exit::Error,
        "internal error: cannot read the replication stream: {error}"
    )
    .into()
}
