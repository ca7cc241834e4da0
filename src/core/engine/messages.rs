//! What passes between the engine, which decides, and the driver, which performs the I/O.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;

use crate::{
    base::error::Failure,
    core::{
        dead_letter::{
            copy::DeadLetterCopy,
            messages::{DeadLetterCounts, RequestError, Requester, StoreReply, StoreRequest},
        },
        ledger::{EntryBatch, Seq},
        record::{
            giant::{Conversion, Converted},
            mapping::Mapping,
            schemas::cache::Answer,
        },
        session::{
            checks::SlotNews,
            notes::Note,
            stopping::Undecodable,
            table::{Reached, TableRow},
        },
        sink::Counters,
        wal::{pgoutput::message::StatusUpdate, position::Lsn},
    },
};

/// An input from PostgreSQL, a task or a timer. Each message of the stream is one, so large
/// variants are boxed.
pub enum Event {
    /// The body of one CopyData message of the replication stream.
    Frame(Bytes),
    /// The server has sent a warning on the stream, which may concern the slot.
    Warning,
    /// The stream has ended.
    StreamFailed {
        failure: Failure,
        /// The server cannot decode a transaction, and the next stream would end there too.
        is_undecodable: bool,
    },
    /// News from the monitor, the second connection that checks the slot.
    Monitor {
        /// The news is the result of [`Command::Check`].
        is_reply: bool,
        news: Box<SlotNews>,
    },
    /// A signal requests an orderly stop.
    Stop,
    /// Arrives each [`TICK`](crate::core::clock::TICK).
    Tick {
        /// When the stream last delivered any bytes.
        last_received_at: Instant,
        /// The operating system has accepted all status updates.
        is_flushed: bool,
    },
    /// The result of [`Command::DeadLetters`].
    DeadLetters(Box<Result<StoreReply, RequestError>>),
    /// The result of [`Command::Convert`].
    Converted(Seq, Box<Converted>),
    /// The result of looking up a schema in the registry.
    Schema(Box<Answer>),

    // A backfill or a replay reads a table instead of the stream.
    /// The next row of the table.
    Row(TableRow),
    /// The table has no more rows.
    TableEnd,
    /// The connection that holds the slot's locks has answered a statement that began at this time.
    LocksVerified(Instant),
    /// [`Command::SaveProgress`] has completed.
    ProgressSaved,
}

/// Work for the driver. `C` is the type of the sink's commands.
pub enum Command<C> {
    /// Send a standby status update, which confirms an LSN to the slot.
    Confirm(StatusUpdate),
    /// Record this on the server, and check the slot and the publication. One check is in
    /// flight at a time.
    Check(Note),
    /// Ask the monitor which transactions have finished. One such request is in flight at a time, and
    /// its result is [`SlotNews::Snapshot`].
    Snapshot,
    /// Pass this to the broker's client.
    Sink(C),
    /// Run a request on the table of dead letters. One is in flight at a time.
    DeadLetters(Requester, StoreRequest),
    /// Publish a copy of a dead letter to the topic that is configured for those.
    Copy(DeadLetterCopy),
    /// Convert this row's payload, which has more than 1 MiB, outside the event loop.
    Convert(Seq, Box<Conversion>),
    /// Store these entries, and then save how far a backfill has come. One save is in flight at a time.
    SaveProgress(Reached, Vec<Arc<EntryBatch>>),
}

/// The engine's state, for the driver's loop, probes and metrics.
pub struct Status<'a> {
    /// The stream can still be read and written.
    pub has_stream: bool,
    pub is_stop_requested: bool,
    /// The slot was not seen past all rows that were read, so our next stream repeats some.
    pub has_unconfirmed_rows: bool,
    /// Rows settled since the start of the process.
    pub settled_rows: u64,
    /// The position in the last status update.
    pub reported_lsn: Option<Lsn>,
    /// The start of the last check that found the slot ours.
    pub verified_at: Instant,
    /// Since when sending is forbidden.
    pub suspended_since: Option<Instant>,
    /// When the server last sent anything.
    pub last_message_at: Instant,
    /// Why the slot cannot be checked.
    pub slot_error: Option<&'a str>,
    /// Why the sink accepts no records.
    pub sink_error: Option<&'a str>,
    pub sink_error_since: Option<Instant>,
    /// Why dead letters cannot be written.
    pub dead_letter_error: Option<&'a str>,
    /// `None` until the table of dead letters was polled.
    pub dead_letter_counts: Option<DeadLetterCounts>,
    pub held_keys: usize,
}

/// What has happened since the last [`Engine::take_activity`](super::Engine::take_activity).
pub struct Activity {
    /// A recent error of a check, of the dead letters or of the sink.
    pub error: Option<String>,
    /// Rows that `walpost.quiet()` left out.
    pub quiet_rows: u64,
    /// Events of `walpost.emit` that this publisher does not take.
    pub untaken_messages: u64,
    pub dropped_headers: u64,
    /// The number of rows whose time was later than their commit, and the table of one of them.
    pub times_ahead: Option<(u64, Arc<Mapping>)>,
    pub sink: Counters,
    /// The class and the code of each failed event.
    pub failures: Vec<(&'static str, String)>,
}

/// What a stream leaves behind.
pub struct StreamEnd {
    /// The highest position that it may have confirmed.
    pub confirmed: Lsn,
    /// Set if it ended at a transaction that the server cannot decode.
    pub undecodable: Option<Undecodable>,
}
