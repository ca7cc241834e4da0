//! Splits a socket's bytes into the messages of PostgreSQL's protocol, and buffers those to be sent.
//!
//! A message consists of a tag of one byte, a length of four bytes that includes itself, and a body.
//! One read usually brings many messages, whose bodies are handed out as slices of the read buffer.
//!
//! A message is *long* if it exceeds [`READ_SIZE`], and it can have up to 1 GB. Memory stays bounded:
//!
//! - A long message that is needed gets a buffer of exactly its size, which is handed out with it.
//! - A long message that is not needed, such as a row of a table that is no outbox, is discarded as it
//!   arrives. [`Truncation`] decides that, and supplies a short message to hand out in its place.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Instant,
};

use anyhow::{Context as _, anyhow};
use bytes::{Buf, Bytes, BytesMut};
use postgres_protocol::message::backend::COPY_DATA_TAG;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::poll_read_buf;

use super::truncate::{LongFrame, Truncation};
use crate::{base::error::Failure, os::memory};

/// One read takes up to about this many bytes. Large reads save a wake-up for each message.
const READ_SIZE: usize = 256 << 10;

/// The bytes of a message's tag and length.
const HEADER_SIZE: usize = 5;

/// The longest message before the stream begins, in bytes, as in libpq. Without this bound, another
/// program on the server's port could make the process allocate any amount of memory.
const LONGEST_BEFORE_STREAM: usize = 30_000;

/// The socket `S`, with a buffer for each direction.
pub struct Framed<S> {
    socket: S,
    /// The bytes that were read but not handed out yet.
    incoming: BytesMut,
    /// The bytes that were queued but not written yet.
    outgoing: BytesMut,
    /// Bytes were written that TLS may still hold in its own buffer.
    needs_flush: bool,
    /// A message that announces more bytes than this is an error.
    max_length: usize,
    truncation: Truncation,
    /// How many of the next incoming bytes belong to a long message that is being discarded.
    bytes_to_discard: usize,
    last_received_at: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Framed<S> {
    pub fn new(socket: S) -> Self {
        Framed {
            socket,
            incoming: BytesMut::new(),
            outgoing: BytesMut::new(),
            needs_flush: false,
            max_length: LONGEST_BEFORE_STREAM,
            truncation: Truncation::default(),
            bytes_to_discard: 0,
            last_received_at: Instant::now(),
        }
    }

    /// Allows messages of any length, as rows may have. A logical message of more than
    /// `longest_message` bytes is cut short, and 0 says that no message is an event.
    pub fn begin_stream(&mut self, longest_message: usize) {
        self.max_length = i32::MAX as usize;
        self.truncation.set_longest_message(longest_message);
    }

    /// Sets whether long rows of the table with this OID are needed.
    pub fn set_wanted(&mut self, table: u32, is_wanted: bool) {
        self.truncation.set_wanted(table, is_wanted);
    }

    /// Returns the buffer in which the caller queues whole messages.
    pub fn outgoing(&mut self) -> &mut BytesMut {
        &mut self.outgoing
    }

    /// Returns whether all queued bytes have been passed to the operating system.
    pub fn is_flushed(&self) -> bool {
        self.outgoing.is_empty() && !self.needs_flush
    }

    /// Returns when the server last sent anything, even a part of a message.
    pub fn last_received_at(&self) -> Instant {
        self.last_received_at
    }

    /// Sends the queued messages, and then returns the tag and the body of the server's next one.
    pub async fn send_and_receive(&mut self) -> Result<(u8, Bytes), Failure> {
        poll_fn(|cx| self.poll_send(cx)).await?;
        poll_fn(|cx| self.poll_message(cx)).await
    }

    /// Writes the queued messages to the socket, and flushes it.
    pub fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        while !self.outgoing.is_empty() {
            let sent = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.outgoing))
                .context("send to PostgreSQL")
                .map_err(Failure::Transient)?;
            if sent == 0 {
                return Poll::Ready(Err(closed()));
            }
            self.outgoing.advance(sent);
            self.needs_flush = true;
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.socket).poll_flush(cx))
                .context("send to PostgreSQL")
                .map_err(Failure::Transient)?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads from the socket until a message is complete, and returns its tag and its body.
    pub fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<(u8, Bytes), Failure>> {
        let mut bytes_read = 0;
        loop {
            if let Some(message) = self.take_message()? {
                return Poll::Ready(Ok(message));
            }
            if bytes_read > READ_SIZE {
                // A long message can keep the socket readable for seconds. Yield, so that the caller
                // can send status updates meanwhile.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let read = ready!(self.poll_read(cx)).context("receive from PostgreSQL");
            match read.map_err(Failure::Transient)? {
                0 => return Poll::Ready(Err(closed())),
                read => bytes_read += read,
            }
            self.last_received_at = Instant::now();
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<usize>> {
        // A long message has its full buffer already. Reserving more would double that buffer.
        if self.incoming.len() < READ_SIZE {
            self.incoming.reserve(READ_SIZE / 2);
        }
        poll_read_buf(Pin::new(&mut self.socket), cx, &mut self.incoming)
    }

    /// Takes the next message out of the read buffer, and returns its tag and its body. Returns `None`
    /// if more bytes must be read first.
    pub fn take_message(&mut self) -> Result<Option<(u8, Bytes)>, Failure> {
        if self.bytes_to_discard > 0 {
            let arrived = self.bytes_to_discard.min(self.incoming.len());
            self.incoming.advance(arrived);
            self.bytes_to_discard -= arrived;
        }
        let Some(&[tag, length @ ..]) = self.incoming.first_chunk::<HEADER_SIZE>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        if length < 4 || length > self.max_length {
            return Err(Failure::Transient(anyhow!(
                "the server announced a message of {length} bytes, but at most {} are possible: it is not PostgreSQL, or the connection is \
                 damaged",
                self.max_length
            )));
        }
        // The length does not include the tag.
        let size = 1 + length;
        if self.incoming.len() < size {
            if size > READ_SIZE {
                return self.on_incomplete_long_message(tag, size);
            }
            self.incoming.reserve(size - self.incoming.len());
            return Ok(None);
        }
        let mut message = self.incoming.split_to(size);
        if size > READ_SIZE {
            // Later messages get a new buffer, so that the large one is freed with this message.
            self.incoming = BytesMut::from(&self.incoming[..]);
        }
        message.advance(HEADER_SIZE);
        Ok(Some((tag, message.freeze())))
    }

    /// Handles a long message of `size` bytes whose beginning has arrived. It either returns a short
    /// replacement, or makes room for the rest and returns `None`.
    fn on_incomplete_long_message(
        &mut self,
        tag: u8,
        size: usize,
    ) -> Result<Option<(u8, Bytes)>, Failure> {
        if tag == COPY_DATA_TAG {
            match self.truncation.decide(&self.incoming[HEADER_SIZE..], size) {
                LongFrame::Undecided => return Ok(None),
                LongFrame::Replace(replacement) => {
                    self.bytes_to_discard = size;
                    return Ok(Some((tag, replacement)));
                }
                LongFrame::Keep => {}
            }
        }
        if self.incoming.capacity() < size {
            // Unlike `reserve`, this returns an error if the memory is not available.
            let mut buffer = memory::for_row(size).map_err(Failure::Transient)?;
            buffer.extend_from_slice(&self.incoming);
            self.incoming = BytesMut::from(Bytes::from(buffer));
        }
        Ok(None)
    }
}

fn closed() -> Failure {
    Failure::Transient(anyhow!("PostgreSQL closed the connection"))
}

#[cfg(test)]
mod tests;
