//! Decides which changes of a replication slot are events, and gives each change its position.
//!
//! An *event* is what walpost publishes: a row that was inserted into an outbox table, or a logical
//! message whose prefix an outbox takes. The publisher, the tools that read a copy of the slot, and
//! the count of waiting events all use this decoder, so they cannot disagree.
//!
//! A *frame* is the body of one CopyData message. It holds a keepalive, or one message of `pgoutput`.
//! The server sends only committed transactions, whole and in the order of their commits.
//!
//! # Invariant
//!
//! A change's *position* is the LSN of its transaction's commit record and its *ordinal*, which counts
//! from 1 within the transaction. Every insert and every transactional message takes an ordinal,
//! whether or not it is an event. So the same WAL gives the same positions, whichever tables and
//! prefixes are configured. That matters because positions are stored, and sent in `wal_position`.
//!
//! # Example
//!
//! A transaction's commit record lies between 0/500 and 0/530. Only table `outbox` is configured.
//!
//! | the server sends | decoded as | ordinal |
//! |---|---|---|
//! | Begin | `Begin` | |
//! | Relation `outbox` | `Relation` | |
//! | Insert into `outbox` | `Event` | 1 |
//! | Message with the prefix of another program | `NoEvent` | 2 |
//! | Insert into `outbox` | `Event` | 3 |
//! | Message of `walpost.quiet()` | `NoEvent` | 4 |
//! | Insert into `outbox` | `NoEvent` | 5 |
//! | Commit | `Commit`, which ends at 0/530 | |

use std::sync::Arc;

use crate::core::{
    quiet::{self, Quiet},
    record::{
        catalogue::CatalogueTable,
        column_types::Types,
        emitted::{self, Messages},
        mapping::Mapping,
        relations::{Relations, Table},
        shape::Shape,
    },
    wal::{
        pgoutput::{Change, Relation, Tuple, bytes::Malformed, message::ServerMessage},
        position::{Lsn, PgTime, Position},
    },
};

/// A frame's header and its meaning.
pub struct DecodedFrame<'a> {
    /// The LSN of the change, or the end of the WAL that a keepalive reports.
    pub lsn: Lsn,
    /// When the server sent the frame, by its own clock.
    pub sent_at: PgTime,
    pub decoded: Decoded<'a>,
}

/// What a frame or a change means for a reader of the slot.
pub enum Decoded<'a> {
    Begin {
        commit_lsn: Lsn,
        committed_at: PgTime,
        /// The low 32 bits of the transaction's ID.
        xid: u32,
    },
    Event(Event<'a>),
    /// An insert or a transactional message that takes an ordinal, but is not published.
    NoEvent {
        position: Position,
        reason: NoEvent<'a>,
    },
    Commit {
        /// The LSN just after the commit record.
        end_lsn: Lsn,
        /// How many of the transaction's events `walpost.quiet()` has left out.
        quiet_events: u64,
    },
    /// The server has sent all transactions that committed up to `wal_end`.
    Keepalive {
        wal_end: Lsn,
        reply_requested: bool,
    },
    /// The server describes a table's columns before its first row, and again after they change.
    Relation {
        relation: Relation,
        /// The server has described this table before on this stream.
        is_repeated: bool,
        /// A mapped column has vanished, or has got a new type, since the caller read the catalogue.
        is_catalogue_stale: bool,
    },
    /// An update, a delete or anything else that takes no ordinal.
    Ignored,
}

/// A change that is to be published.
pub struct Event<'a> {
    pub position: Position,
    pub committed_at: PgTime,
    pub content: Content<'a>,
}

/// An event's data, which still lies in its frame.
pub enum Content<'a> {
    /// A row that was inserted into an outbox table.
    Row {
        table_oid: u32,
        /// Says which of the tuple's columns hold the topic, the key, the payload and so on.
        shape: &'a Arc<Shape>,
        tuple: Tuple<'a>,
    },
    /// A logical message, such as `walpost.emit` writes.
    Message {
        /// Converts the message to a row of the outbox that takes it.
        messages: &'a Messages,
        /// Only the beginning, if the message is too long for any record.
        content: &'a [u8],
        /// The length of the whole content, in bytes.
        length: usize,
    },
}

/// Why a change is not published.
pub enum NoEvent<'a> {
    /// The row of an outbox table follows a call of `walpost.quiet()` in its transaction.
    QuietRow { shape: &'a Shape, tuple: Tuple<'a> },
    /// So does the event of a message, or the row of another table.
    Quiet,
    /// The row's table is in the publication, but is not configured.
    OtherTable { table_oid: u32, tuple: Tuple<'a> },
    /// The server has not described the row's table, which breaks the protocol.
    UndescribedTable { table_oid: u32 },
    /// `walpost.emit` wrote the message, but no outbox has `messages = true`.
    UntakenEmit { is_quiet: bool },
    /// The message announces that an operator has acted on a dead letter.
    OperatorAction { content: &'a [u8] },
    /// The message belongs to another program, or is the one of `walpost.quiet()` itself.
    OtherMessage,
}

/// The server's bytes break the protocol.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("a change outside of a transaction")]
    NoTransaction,
}

/// The transaction whose changes are arriving.
#[derive(Clone, Copy)]
struct OpenTransaction {
    /// The position of its newest change. The ordinal is 0 before the first one.
    last_change: Position,
    committed_at: PgTime,
}

/// Decodes the changes of a slot, which it must get in the server's order.
pub struct Decoder {
    /// The configured outboxes, and the tables that the server has described.
    relations: Relations,
    quiet: Quiet,
    transaction: Option<OpenTransaction>,
    server_lsn: Lsn,
}

impl Decoder {
    /// Returns a decoder for these outboxes, which heeds `walpost.quiet()` if it has the slot's key.
    pub fn new(mappings: Vec<Arc<Mapping>>, quiet_key: Option<quiet::Key>) -> Self {
        Decoder {
            relations: Relations::new(mappings),
            quiet: Quiet::new(quiet_key),
            transaction: None,
            server_lsn: Lsn::ZERO,
        }
    }

    /// Prepares for a new stream, which begins between transactions and describes its tables again.
    /// `tables` and `types` say what the catalogue has for the outboxes.
    pub fn restart(
        &mut self,
        tables: Vec<CatalogueTable>,
        types: Types,
        quiet_key: Option<quiet::Key>,
    ) {
        self.relations.restart(tables, types);
        self.quiet = Quiet::new(quiet_key);
        self.transaction = None;
        self.server_lsn = Lsn::ZERO;
    }

    /// Makes `walpost.quiet()` leave out no event until the next stream.
    pub fn forget_quiet_key(&mut self) {
        self.quiet = Quiet::new(None);
    }

    /// Decodes one frame of a replication stream.
    // Inlining merges this match with the caller's, so the result is never built in memory.
    #[inline(always)]
    pub fn decode<'a>(&'a mut self, frame: &'a [u8]) -> Result<DecodedFrame<'a>, DecodeError> {
        Ok(match ServerMessage::parse(frame)? {
            ServerMessage::XLogData {
                wal_start,
                sent_at,
                data,
                ..
            } => DecodedFrame {
                lsn: wal_start,
                sent_at,
                decoded: self.decode_change(data)?,
            },
            ServerMessage::Keepalive {
                wal_end,
                sent_at,
                reply_requested,
            } => {
                self.server_lsn = self.server_lsn.max(wal_end);
                DecodedFrame {
                    lsn: wal_end,
                    sent_at,
                    decoded: Decoded::Keepalive {
                        wal_end,
                        reply_requested,
                    },
                }
            }
        })
    }

    /// Decodes one message of `pgoutput`. The SQL functions that read a slot return these without frames.
    #[inline(always)]
    pub fn decode_change<'a>(&'a mut self, data: &'a [u8]) -> Result<Decoded<'a>, DecodeError> {
        match Change::parse(data)? {
            Change::Begin {
                commit_lsn,
                committed_at,
                xid,
            } => Ok(self.begin(commit_lsn, committed_at, xid)),
            Change::Relation(relation) => Ok(self.describe(relation)),
            Change::Insert { relation, tuple } => self.classify_row(relation, tuple),
            Change::Message {
                transactional: true,
                prefix,
                content,
                length,
                ..
            } => self.classify_message(prefix, content, length),
            Change::Commit { end_lsn, .. } => Ok(self.commit(end_lsn)),
            // A message that is not transactional arrives even if its transaction rolls back.
            Change::Message { .. } | Change::Ignored(_) => Ok(Decoded::Ignored),
        }
    }

    /// Takes back the event that was decoded last. Decoding its frame again gives the same position.
    ///
    /// Only the ordinal needs to be restored, because an event changes no other state.
    pub fn put_back_event(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.last_change.ordinal -= 1;
        }
    }

    /// Resolves a table's columns again, with the types that the catalogue has now.
    pub fn describe_again(&mut self, relation: Relation, types: Types) {
        self.relations.set_types(types);
        self.describe(relation);
    }

    /// Returns the OID of a table that the server has described since the last call, and whether its
    /// rows are events.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.relations.take_described()
    }

    pub fn relations(&self) -> &Relations {
        &self.relations
    }

    /// Returns the LSN of the open transaction's commit record, or `None` between transactions.
    pub fn open_commit(&self) -> Option<Lsn> {
        self.transaction.map(|open| open.last_change.commit)
    }

    /// Returns how far the server has read the WAL, according to its commits and keepalives.
    pub fn server_lsn(&self) -> Lsn {
        self.server_lsn
    }

    fn begin(&mut self, commit_lsn: Lsn, committed_at: PgTime, xid: u32) -> Decoded<'static> {
        self.transaction = Some(OpenTransaction {
            last_change: Position {
                commit: commit_lsn,
                ordinal: 0,
            },
            committed_at,
        });
        Decoded::Begin {
            commit_lsn,
            committed_at,
            xid,
        }
    }

    fn describe(&mut self, relation: Relation) -> Decoded<'static> {
        let is_repeated = self.relations.table(relation.id).is_some();
        let commit_lsn = self.open_commit().unwrap_or(Lsn::ZERO);
        let is_catalogue_current = self.relations.learn(&relation, commit_lsn);
        Decoded::Relation {
            relation,
            is_repeated,
            is_catalogue_stale: !is_catalogue_current,
        }
    }

    #[inline(always)]
    fn classify_row<'a>(
        &'a mut self,
        table_oid: u32,
        tuple: Tuple<'a>,
    ) -> Result<Decoded<'a>, DecodeError> {
        let (position, committed_at) = self.count_change()?;
        let reason = match self.relations.table(table_oid) {
            Some(Table::Ours(shape)) if !self.quiet.is_on() => {
                return Ok(Decoded::Event(Event {
                    position,
                    committed_at,
                    content: Content::Row {
                        table_oid,
                        shape,
                        tuple,
                    },
                }));
            }
            Some(Table::Ours(shape)) => {
                self.quiet.count_left_out();
                NoEvent::QuietRow { shape, tuple }
            }
            Some(Table::Other) if self.quiet.is_on() => NoEvent::Quiet,
            Some(Table::Other) => NoEvent::OtherTable { table_oid, tuple },
            None => NoEvent::UndescribedTable { table_oid },
        };
        Ok(Decoded::NoEvent { position, reason })
    }

    #[inline]
    fn classify_message<'a>(
        &'a mut self,
        prefix: &[u8],
        content: &'a [u8],
        length: usize,
    ) -> Result<Decoded<'a>, DecodeError> {
        let (position, committed_at) = self.count_change()?;
        let reason = match self.relations.messages_of(prefix) {
            Some(messages) if !self.quiet.is_on() => {
                return Ok(Decoded::Event(Event {
                    position,
                    committed_at,
                    content: Content::Message {
                        messages,
                        content,
                        length,
                    },
                }));
            }
            Some(_) => {
                self.quiet.count_left_out();
                NoEvent::Quiet
            }
            None if prefix == emitted::PREFIX => NoEvent::UntakenEmit {
                is_quiet: self.quiet.is_on(),
            },
            None if prefix == emitted::COMMAND => NoEvent::OperatorAction { content },
            None => {
                self.quiet.on_message(prefix, content);
                NoEvent::OtherMessage
            }
        };
        Ok(Decoded::NoEvent { position, reason })
    }

    /// Gives the next ordinal to a change. Returns its position and the time of its commit.
    #[inline]
    fn count_change(&mut self) -> Result<(Position, PgTime), DecodeError> {
        let Some(transaction) = &mut self.transaction else {
            return Err(DecodeError::NoTransaction);
        };
        transaction.last_change.ordinal += 1;
        Ok((transaction.last_change, transaction.committed_at))
    }

    fn commit(&mut self, end_lsn: Lsn) -> Decoded<'static> {
        self.transaction = None;
        self.server_lsn = self.server_lsn.max(end_lsn);
        Decoded::Commit {
            end_lsn,
            quiet_events: self.quiet.on_commit(),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
