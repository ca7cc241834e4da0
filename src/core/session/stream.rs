//! What the stream brings: messages → the ledger's rows and boundaries.

use std::{ops::Range, sync::Arc};

use anyhow::anyhow;
use bytes::Bytes;
use tracing::info;

use crate::core::{Core, Now};
use crate::{
    core::{
        dead_letter::again::Left,
        record::{
            GIANT,
            emitted::{self, Messages},
            relation::{Shape, Table},
        },
        send::Enqueue,
        wal::{
            pgoutput::{Change, Tuple, message::ServerMessage},
            position::{Lsn, Position},
        },
    },
    error::{Exit, Failure},
    stop,
};

impl<P: Enqueue> Core<P> {
    /// One CopyData message. A row without room stays in `held`, and reading stops until it has.
    pub(in crate::core) fn on_frame(&mut self, now: Now, frame: Bytes) -> Result<(), Failure> {
        let message = ServerMessage::parse(&frame).map_err(|e| misread(&e))?;
        match message {
            ServerMessage::Keepalive {
                wal_end,
                reply_requested,
                ..
            } => {
                self.ledger.keepalive(wal_end);
                self.session.reply_wanted |= reply_requested;
                Ok(())
            }
            ServerMessage::XLogData {
                wal_start, data, ..
            } => {
                let change = Change::parse(data).map_err(|e| misread(&e))?;
                match change {
                    Change::Insert { relation, tuple } => {
                        let tuple = tuple.bytes();
                        let start = tuple.as_ptr().addr() - frame.as_ptr().addr();
                        let tuple = start..start + tuple.len();
                        if self.on_insert(now, relation, frame, tuple)? {
                            self.ledger.receive(wal_start);
                        }
                        return Ok(());
                    }
                    Change::Message {
                        transactional: true,
                        prefix,
                        content,
                        length,
                        ..
                    } if self.relations.messages_of(prefix).is_some() => {
                        let messages = self.relations.messages_of(prefix).cloned();
                        if !self.ledger.has_room(content.len()) {
                            self.session.held = Some(frame);
                            return Ok(());
                        }
                        let content = frame.slice_ref(content);
                        // The row can take over a buffer that has no other owner.
                        drop(frame);
                        self.on_message(now, messages, content, length)?;
                    }
                    other => self.on_change(now, other)?,
                }
                self.ledger.receive(wal_start);
                Ok(())
            }
        }
    }

    /// `at`: where the frame has the tuple. `false`: the row is ours and has no room, so the frame is held.
    fn on_insert(
        &mut self,
        now: Now,
        relation: u32,
        frame: Bytes,
        at: Range<usize>,
    ) -> Result<bool, Failure> {
        let tuple = Tuple::from_bytes(&frame[at.clone()]);
        let table = self.relations.table(relation);
        let shape = match table {
            Some(Table::Other) => None,
            Some(Table::Ours(_)) if self.session.quiet.leaves_out() => None,
            Some(Table::Ours(shape)) => Some(shape.clone()),
            None => {
                return Err(misread(&anyhow!(
                    "a row of relation {relation} arrived before its description"
                )));
            }
        };
        if shape.is_some() && !self.ledger.has_room(at.len()) {
            self.session.held = Some(frame);
            return Ok(false);
        }
        let position = self.ledger.next_position().map_err(|e| misread(&e))?;
        if let Some(shape) = shape
            && !crate::faults::strikes(crate::faults::LOSE_AT_CHANGE)
            && let Some(letter) = self.unsettled(position, &shape, tuple)
        {
            self.open_row(now, shape, owned(frame, at), letter)?;
        }
        Ok(true)
    }

    /// A message whose prefix an outbox takes is a row.
    fn on_message(
        &mut self,
        now: Now,
        messages: Option<Messages>,
        content: Bytes,
        length: usize,
    ) -> Result<(), Failure> {
        let position = self.ledger.next_position().map_err(|e| misread(&e))?;
        if let Some(messages) = messages
            && !self.session.quiet.leaves_out()
        {
            let (shape, tuple) = messages.row_in_place(content, length);
            if let Some(letter) = self.unsettled(position, &shape, Tuple::from_bytes(&tuple)) {
                self.open_row(now, shape, tuple, letter)?;
            }
        }
        Ok(())
    }

    /// `None`: the row counted last is read again, and is in Kafka or kept already. Otherwise the open letter to
    /// which it is left, if it is.
    fn unsettled(
        &mut self,
        position: Position,
        shape: &Shape,
        tuple: Tuple<'_>,
    ) -> Option<Option<i64>> {
        let dead_letters = &self.sender.dead_letters;
        let is_known = dead_letters.is_known(position);
        let left = dead_letters.leaves(shape, tuple).filter(|_| !is_known);
        let stays = crate::faults::is_on(crate::faults::KEEP_PLACES) && left.is_some();
        if is_known || left == Some(Left::Ignored) || stays {
            self.ledger.pass_letter(dead_letters.known_durable);
            return None;
        }
        let letter = left.and_then(Left::open);
        (letter.is_some() || !self.ledger.was_settled()).then_some(letter)
    }

    /// `letter`: the one that takes the row's place.
    fn open_row(
        &mut self,
        now: Now,
        shape: Arc<Shape>,
        tuple: Box<[u8]>,
        letter: Option<i64>,
    ) -> Result<(), Failure> {
        let opened = self.ledger.open_row(shape, tuple);
        let seq = opened.map_err(|e| misread(&e))?;
        if let Some(id) = letter {
            self.sender.takes_place(&mut self.ledger, seq, id);
        } else if self.session.may(now).send {
            self.sender.walk(&mut self.ledger);
        }
        Ok(())
    }

    fn on_change(&mut self, now: Now, change: Change<'_>) -> Result<(), Failure> {
        let turn = match change {
            Change::Begin {
                commit_lsn,
                committed_at,
                ..
            } => self.ledger.begin(commit_lsn, committed_at),
            Change::Commit { end_lsn, .. } => {
                if let Some(rows @ 1..) = self.session.quiet.commit() {
                    self.quiet_rows += rows;
                    info!(rows, lsn = %end_lsn, "rows were not published: their transaction called walpost.quiet()");
                }
                self.ledger.commit(end_lsn)
            }
            Change::Relation(relation) => {
                if self.relations.table(relation.id).is_some() {
                    crate::faults::arm(crate::faults::LOSE_AT_CHANGE);
                }
                let commit = self.ledger.open_commit().unwrap_or(Lsn::ZERO);
                if !self.relations.learn(&relation, commit) {
                    return Err(Failure::Passing(anyhow!(
                        "table {}.{} has a column of a type created after the stream started; reading the catalogue again",
                        relation.namespace,
                        relation.name
                    )));
                }
                Ok(())
            }
            Change::Message {
                transactional: true,
                prefix,
                content,
                ..
            } => {
                // Any role may write one: it says where to look, and the table says what to do.
                if prefix == emitted::COMMAND {
                    self.schedule.wake(now, content);
                }
                self.session.quiet.hear(prefix, content);
                self.ledger.next_position().map(drop)
            }
            Change::Message { .. } | Change::Ignored(_) | Change::Insert { .. } => Ok(()),
        };
        turn.map_err(|e| misread(&e))
    }
}

/// A part of the frame. A giant frame has a buffer of its own, which the part takes over.
fn owned(frame: Bytes, at: Range<usize>) -> Box<[u8]> {
    if at.len() <= GIANT {
        return frame[at].into();
    }
    let part = frame.slice(at);
    drop(frame);
    Vec::from(part).into()
}

/// The stream isn't what the protocol says: ours or the server's fault, and no reason to guess.
fn misread(error: &impl std::fmt::Display) -> Failure {
    stop!(
        Exit::Error,
        "internal error: cannot read the replication stream: {error}"
    )
    .into()
}
