//! Where the driver reads rows from: the replication stream, a table during a backfill, or the rows
//! of a replay. The driver's loop is the same for all three.

pub mod locks;
pub mod table;
pub mod time_limit;

use std::{sync::Arc, time::Instant};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    base::error::Failure,
    core::{
        Event, ledger::EntryBatch, session::table::Reached, wal::pgoutput::message::StatusUpdate,
    },
    postgres::{
        client::server_error::ServerError,
        replication::stream::{Stream, StreamMessage},
    },
};

/// One item from a source.
pub enum Input {
    Event(Event),
    /// A warning or a notice of the server.
    Notice(ServerError),
}

pub trait RowSource {
    /// Waits for the next item, which is no row unless `reading`. Cancel-safe.
    async fn next(&mut self, reading: bool) -> Result<Input, Failure>;

    /// Returns the next item if that needs no waiting.
    fn buffered(&mut self) -> Option<Result<Input, Failure>>;

    /// Returns when the server last sent anything. A source with time limits of its own keeps
    /// the default, and so never runs into `receive_timeout`.
    fn last_received_at(&self) -> Instant {
        Instant::now()
    }

    /// Returns whether all output for the server has been passed to the operating system.
    fn is_flushed(&self) -> bool {
        true
    }

    /// Sets whether rows of the table with this OID are needed.
    fn set_wanted(&mut self, _table: u32, _is_wanted: bool) {}

    /// Queues a status update for the server.
    fn confirm(&mut self, _: &StatusUpdate) {}

    /// Starts to store the entries, and the progress in a table. [`Event::ProgressSaved`] follows when that is done.
    fn save_progress(&mut self, _: Reached, _: Vec<Arc<EntryBatch>>) {}
}

impl<S: AsyncRead + AsyncWrite + Unpin> RowSource for Stream<S> {
    async fn next(&mut self, reading: bool) -> Result<Input, Failure> {
        Stream::next(self, reading).await.map(Input::from)
    }

    fn buffered(&mut self) -> Option<Result<Input, Failure>> {
        Some(Stream::buffered(self)?.map(Input::from))
    }

    fn last_received_at(&self) -> Instant {
        Stream::last_received_at(self)
    }

    fn is_flushed(&self) -> bool {
        Stream::is_flushed(self)
    }

    fn set_wanted(&mut self, table: u32, is_wanted: bool) {
        Stream::set_wanted(self, table, is_wanted);
    }

    fn confirm(&mut self, update: &StatusUpdate) {
        Stream::confirm(self, update);
    }
}

impl From<StreamMessage> for Input {
    fn from(message: StreamMessage) -> Self {
        match message {
            StreamMessage::Frame(frame) => Input::Event(Event::Frame(frame)),
            StreamMessage::Notice(notice) => Input::Notice(notice),
        }
    }
}
