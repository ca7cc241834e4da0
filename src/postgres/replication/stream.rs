//! The replication stream: frames come in, and status updates go out.
//!
//! After `START_REPLICATION` the connection is in CopyBoth mode, in which both sides send CopyData
//! messages whenever they like. A *frame* is the body of one that the server has sent: a change from
//! the WAL, or a keepalive. This file does not look into frames. A *status update* tells the server
//! which LSN is confirmed, so that the slot may release the WAL before it.
//!
//! Sending never depends on reading. A caller that has no room for more rows leaves the frames in the
//! socket, and its status updates still go out. Otherwise the server would close the connection after
//! `wal_sender_timeout`.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
    time::Instant,
};

use anyhow::anyhow;
use bytes::{BufMut, Bytes};
use postgres_protocol::message::backend::{
    COMMAND_COMPLETE_TAG, COPY_DATA_TAG, COPY_DONE_TAG, ERROR_RESPONSE_TAG, NOTICE_RESPONSE_TAG,
};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    failure::{server_error, transient, unexpected},
    framed::Framed,
};
use crate::{
    base::error::Failure,
    core::wal::{pgoutput::message::StatusUpdate, position::PgTime},
    postgres::client::server_error::ServerError,
};

/// A status update is dropped if this many bytes are still unsent. A later one makes up for it.
const MAX_UNSENT_BYTES: usize = 1024;

/// A message that the server sends while it streams.
#[derive(Debug)]
pub enum StreamMessage {
    /// The body of one CopyData message.
    Frame(Bytes),
    /// A warning or a notice.
    Notice(ServerError),
}

/// A replication connection that streams a slot over the socket `S`.
pub struct Stream<S> {
    framed: Framed<S>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream<S> {
    /// Takes over a connection that has entered CopyBoth mode. A logical message of more than
    /// `longest_message` bytes is cut short, and 0 says that no message is an event.
    pub(super) fn new(mut framed: Framed<S>, longest_message: usize) -> Self {
        framed.begin_stream(longest_message);
        Stream { framed }
    }

    /// Returns a stream over a socket at whose other end a test plays the server.
    #[cfg(test)]
    pub fn on(socket: S) -> Self {
        Stream::new(Framed::new(socket), 0)
    }

    /// Sends the queued status updates and, if `reading`, waits for the server's next message.
    /// Without `reading` it only sends, and returns only if that fails.
    ///
    /// It is cancel-safe, because partly read and partly sent messages stay in the stream's buffers.
    pub async fn next(&mut self, reading: bool) -> Result<StreamMessage, Failure> {
        poll_fn(|cx| self.poll_next(cx, reading)).await
    }

    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        reading: bool,
    ) -> Poll<Result<StreamMessage, Failure>> {
        // A send that has to wait does not hold up reading.
        if let Poll::Ready(Err(error)) = self.framed.poll_send(cx) {
            return Poll::Ready(Err(error));
        }
        if !reading {
            return Poll::Pending;
        }
        let (tag, body) = ready!(self.framed.poll_message(cx))?;
        Poll::Ready(stream_message(tag, body))
    }

    /// Returns the next message if an earlier read has brought all of it. It makes no system call.
    pub fn buffered(&mut self) -> Option<Result<StreamMessage, Failure>> {
        let message = self.framed.take_message().transpose()?;
        Some(message.and_then(|(tag, body)| stream_message(tag, body)))
    }

    /// Queues a status update, which the next call of [`Stream::next`] sends.
    pub fn confirm(&mut self, update: &StatusUpdate) {
        let outgoing = self.framed.outgoing();
        if outgoing.len() < MAX_UNSENT_BYTES {
            outgoing.put_u8(COPY_DATA_TAG);
            // A message's length includes its own four bytes.
            outgoing.put_u32(4 + StatusUpdate::LENGTH as u32);
            update.encode(PgTime::from(jiff::Timestamp::now()), outgoing);
        }
    }

    /// Returns whether all queued status updates have been passed to the operating system.
    pub fn is_flushed(&self) -> bool {
        self.framed.is_flushed()
    }

    /// Returns when the server last sent anything, even a part of a message.
    pub fn last_received_at(&self) -> Instant {
        self.framed.last_received_at()
    }

    /// Sets whether the rows of the table with this OID are needed, as they are by default. A long row
    /// that is not needed is discarded as it arrives, so it takes no memory.
    pub fn set_wanted(&mut self, table: u32, is_wanted: bool) {
        self.framed.set_wanted(table, is_wanted);
    }
}

fn stream_message(tag: u8, body: Bytes) -> Result<StreamMessage, Failure> {
    match tag {
        COPY_DATA_TAG => Ok(StreamMessage::Frame(body)),
        NOTICE_RESPONSE_TAG => {
            let notice = ServerError::parse(&body).map_err(transient)?;
            Ok(StreamMessage::Notice(notice))
        }
        ERROR_RESPONSE_TAG => Err(server_error(&body)),
        COPY_DONE_TAG | COMMAND_COMPLETE_TAG => Err(transient(anyhow!(
            "the server ended the replication stream"
        ))),
        tag => Err(unexpected(tag, "the replication stream")),
    }
}
