//! Where rows come from: the stream, or a table that is read before it. The loop is the same.

pub mod table;
pub mod time_limit;

use std::time::Instant;

use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    core::{Event, session::table::Reached, wal::pgoutput::message::StatusUpdate},
    error::Failure,
    postgres::{
        client::server_error::ServerError,
        replication::stream::{self, Stream},
    },
    sink::kafka::producer::Producer,
};

/// What a source gives.
pub enum Given {
    Event(Event<Producer>),
    /// A warning or a notice of the server.
    Notice(ServerError),
}

/// Only one publisher's loop awaits it, in its own task.
#[expect(async_fn_in_trait)]
pub trait Rows {
    /// What comes next. No rows unless `reading`. Cancel-safe.
    async fn next(&mut self, reading: bool) -> Result<Given, Failure>;

    /// What comes next, if it is here already.
    fn buffered(&mut self) -> Option<Result<Given, Failure>>;

    /// When the server last sent anything, and whether the system has taken all that was to be sent there.
    fn state(&self) -> (Instant, bool);

    /// Whether rows of the table with this OID are needed.
    fn reads(&mut self, _table: u32, _is_read: bool) {}

    /// Tell the server how far the stream is.
    fn confirm(&mut self, _: &StatusUpdate) {}

    /// Write down how far the table is.
    fn note(&mut self, _: Reached) {}
}

impl<S: AsyncRead + AsyncWrite + Unpin> Rows for Stream<S> {
    async fn next(&mut self, reading: bool) -> Result<Given, Failure> {
        self.next(reading).await.map(Given::from)
    }

    fn buffered(&mut self) -> Option<Result<Given, Failure>> {
        Some(self.buffered()?.map(Given::from))
    }

    fn state(&self) -> (Instant, bool) {
        (self.heard(), self.is_sent())
    }

    fn reads(&mut self, table: u32, is_read: bool) {
        self.reads(table, is_read);
    }

    fn confirm(&mut self, update: &StatusUpdate) {
        self.queue_status(update);
    }
}

impl From<stream::Event> for Given {
    fn from(event: stream::Event) -> Self {
        match event {
            stream::Event::Data(frame) => Given::Event(Event::Frame(frame)),
            stream::Event::Notice(notice) => Given::Notice(notice),
        }
    }
}
