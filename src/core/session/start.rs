//! The facts with which the engine begins to publish. `pipeline/` gathers them from the server.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::table::Requested;
use crate::core::{
    dead_letter::messages::OwnDeadLetters,
    quiet,
    receipt::Delivered,
    record::{catalogue::CatalogueTable, column_types::Types, shape::Shape},
    wal::position::Lsn,
};

/// Where the next rows come from.
pub enum Start {
    /// The replication stream of a slot.
    Stream {
        slot: OwnedSlot,
        /// The secret in the messages of `walpost.quiet()`, which exempts a transaction's rows.
        quiet_key: Option<quiet::Key>,
    },
    /// The existing rows of a table, which the slot's owner publishes before the stream.
    Backfill { slot: OwnedSlot, table: Requested },
    /// Rows of a table that an operator sends again, beside the publisher and without a slot.
    Replay(Arc<Shape>),
}

impl Start {
    pub fn slot(&self) -> Option<&OwnedSlot> {
        match self {
            Start::Stream { slot, .. } | Start::Backfill { slot, .. } => Some(slot),
            Start::Replay(_) => None,
        }
    }
}

/// A replication slot that this publisher has just taken over.
pub struct OwnedSlot {
    /// The slot's position, where the stream begins.
    pub confirmed: Lsn,
    /// `walpost.slot` records the LSNs up to this one as walpost's own.
    pub reserved: Lsn,
    /// The number of this take-over. Each later one has a higher number.
    pub epoch: i64,
    /// The server's system identifier and timeline.
    pub server: (String, u32),
    /// The pid of our walsender, whose connection holds the slot's advisory locks.
    pub pid: i32,
    /// The server ends that connection after this long a silence. `None` means that it never does.
    pub wal_sender_timeout: Option<Duration>,
    /// The start of the last check that found the slot ours.
    pub verified_at: Instant,
    /// The take-over has found that no commit before this LSN has changed the publication.
    pub publication_checked_to: Lsn,
    /// The configured tables as the catalogue describes them, in the order of the configuration.
    pub tables: Vec<CatalogueTable>,
    pub types: Types,
    /// The slot's stored dead letters. With `None`, no dead letter is read or written.
    pub dead_letters: Option<OwnDeadLetters>,
    /// With exactly-once delivery, the rows that Kafka is known to have.
    pub delivered: Option<Delivered>,
}
