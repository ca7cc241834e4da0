//! Messages over a byte stream: their framing, and a bound on what is held of them.

use std::{
    collections::HashSet,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Instant,
};

use anyhow::{Context as _, anyhow};
use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::poll_read_buf;

use super::truncate::{Abridged, BEGINNING, HEAD, abridged, cut};
use crate::{base::error::Failure, os::memory};

/// In bytes: one read takes up to this much. Reading seldom is what keeps the walsender from waking us
/// for every message. Longer messages are held only if they are needed.
const READ_SIZE: usize = 256 << 10;

/// In bytes, before the stream begins. Whoever answers on the server's port may announce any length;
/// libpq has the same bound.
const LONGEST_BEFORE_STREAM: usize = 30_000;

pub struct Framed<S> {
    stream: S,
    incoming: BytesMut,
    outgoing: BytesMut,
    unflushed: bool,
    /// In bytes: a longer message is an error.
    longest: usize,
    /// In bytes: longer messages that may be events are cut. 0: none is read.
    longest_message: usize,
    /// Tables of the stream, by OID, whose rows are passed over.
    passed: HashSet<u32>,
    /// Bytes still to come, or here, of a message that was cut short.
    unwanted: usize,
    received_at: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Framed<S> {
    pub fn new(stream: S) -> Self {
        Framed {
            stream,
            incoming: BytesMut::new(),
            outgoing: BytesMut::new(),
            unflushed: false,
            longest: LONGEST_BEFORE_STREAM,
            longest_message: 0,
            passed: HashSet::new(),
            unwanted: 0,
            received_at: Instant::now(),
        }
    }

    /// From here on a message is as long as a row may be.
    pub fn begin_stream(&mut self, longest_message: usize) {
        self.longest = i32::MAX as usize;
        self.longest_message = longest_message;
    }

    /// Long rows of this table are held from now on, or passed over.
    pub fn reads(&mut self, table: u32, is_read: bool) {
        match is_read {
            true => self.passed.remove(&table),
            false => self.passed.insert(table),
        };
    }

    /// Returns the buffer that messages are queued in.
    pub fn outgoing(&mut self) -> &mut BytesMut {
        &mut self.outgoing
    }

    /// Whether everything queued was handed to the operating system.
    pub fn is_sent(&self) -> bool {
        self.outgoing.is_empty() && !self.unflushed
    }

    /// Returns when the server last sent anything, even a part of a message.
    pub fn received_at(&self) -> Instant {
        self.received_at
    }

    /// Sends what is queued, then gives the next message.
    pub async fn message(&mut self) -> Result<(u8, Bytes), Failure> {
        poll_fn(|cx| self.poll_send(cx)).await?;
        poll_fn(|cx| self.poll_message(cx)).await
    }

    pub fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        while !self.outgoing.is_empty() {
            let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.outgoing))
                .context("send to PostgreSQL")
                .map_err(Failure::Transient)?;
            if sent == 0 {
                return Poll::Ready(Err(closed()));
            }
            self.outgoing.advance(sent);
            self.unflushed = true;
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))
                .context("send to PostgreSQL")
                .map_err(Failure::Transient)?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    pub fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<(u8, Bytes), Failure>> {
        let mut bytes = 0;
        loop {
            if let Some(message) = self.parse()? {
                return Poll::Ready(Ok(message));
            }
            if bytes > READ_SIZE {
                // A giant message can keep the socket readable for seconds, and status updates must go on.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let read = ready!(self.poll_read(cx)).context("receive from PostgreSQL");
            match read.map_err(Failure::Transient)? {
                0 => return Poll::Ready(Err(closed())),
                read => bytes += read,
            }
            self.received_at = Instant::now();
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<usize>> {
        // A long message has its room already, and nothing is read behind it: more would double it.
        if self.incoming.len() < READ_SIZE {
            self.incoming.reserve(READ_SIZE / 2);
        }
        poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.incoming)
    }

    /// A whole message at the front of what was read: its tag and its body. A long one that walpost does
    /// not read is abridged.
    pub fn parse(&mut self) -> Result<Option<(u8, Bytes)>, Failure> {
        if self.unwanted > 0 {
            let here = self.unwanted.min(self.incoming.len());
            self.incoming.advance(here);
            self.unwanted -= here;
        }
        let Some(&[tag, a, b, c, d]) = self.incoming.first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length < 4 || length > self.longest {
            return Err(Failure::Transient(anyhow!(
                "the server announced a message of {length} bytes, but at most {} are possible: it is not PostgreSQL, or the connection is \
                 damaged",
                self.longest
            )));
        }
        let whole = 1 + length;
        if self.incoming.len() < whole {
            if whole <= READ_SIZE {
                self.incoming.reserve(whole - self.incoming.len());
                return Ok(None);
            }
            return self.parse_long(tag, whole);
        }
        let mut message = self.incoming.split_to(whole);
        if whole > READ_SIZE {
            // Its memory goes with it; otherwise all that follows would be read into it.
            self.incoming = BytesMut::from(&self.incoming[..]);
        }
        message.advance(5);
        Ok(Some((tag, message.freeze())))
    }

    /// The same of a long message that isn't here yet.
    fn parse_long(&mut self, tag: u8, whole: usize) -> Result<Option<(u8, Bytes)>, Failure> {
        let Some(head) = self.incoming[5..].first_chunk::<HEAD>() else {
            return Ok(None);
        };
        if tag == b'd'
            && let Some(abridged) = abridged(head, whole, self.longest_message, |table| {
                self.passed.contains(&table)
            })
        {
            let left = match abridged {
                Abridged::Counted(left) => left,
                Abridged::Beginning => match self.incoming.get(5..5 + BEGINNING) {
                    Some(beginning) => cut(beginning),
                    None => return Ok(None),
                },
            };
            self.unwanted = whole;
            return Ok(Some((tag, left)));
        }
        if self.incoming.capacity() < whole {
            let mut room = memory::for_row(whole).map_err(Failure::Transient)?;
            room.extend_from_slice(&self.incoming);
            self.incoming = BytesMut::from(Bytes::from(room));
        }
        Ok(None)
    }
}

fn closed() -> Failure {
    Failure::Transient(anyhow!("PostgreSQL closed the connection"))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::core::wal::pgoutput::{Change, message::ServerMessage};

    const LONG: usize = 1 << 20;

    fn message(tag: u8, body: &[&[u8]]) -> Vec<u8> {
        let body = body.concat();
        [&[tag][..], &(4 + body.len() as u32).to_be_bytes(), &body].concat()
    }

    fn data(change: &[&[u8]]) -> Vec<u8> {
        let head = [&b"w"[..], &7_u64.to_be_bytes(), &[0; 16]].concat();
        message(b'd', &[&head, &change.concat()])
    }

    /// A logical message with long content.
    fn logical(transactional: bool, prefix: &[u8]) -> Vec<u8> {
        let content = vec![b'x'; LONG];
        let length = (LONG as u32).to_be_bytes();
        data(&[
            b"M",
            &[transactional.into()],
            &[0, 0, 0, 0, 0, 0, 0, 9],
            prefix,
            b"\0",
            &length,
            &content,
        ])
    }

    /// What arrives of `bytes`, and the most that was held.
    async fn read(bytes: Vec<u8>, count: usize, longest_message: usize) -> (Vec<Bytes>, usize) {
        let (ours, mut servers) = tokio::io::duplex(64 << 10);
        let server = tokio::spawn(async move { servers.write_all(&bytes).await.map(|()| servers) });
        let mut framed = Framed::new(ours);
        framed.begin_stream(longest_message);
        framed.reads(2, false);
        let (mut messages, mut most) = (Vec::new(), 0);
        while messages.len() < count {
            let next = poll_fn(|cx| {
                let next = framed.poll_message(cx);
                most = most.max(framed.incoming.capacity());
                next
            });
            messages.push(next.await.unwrap().1);
        }
        assert!(server.await.unwrap().is_ok());
        (messages, most)
    }

    #[tokio::test]
    async fn the_content_of_a_long_message_that_nobody_reads_is_dropped_as_it_comes() {
        let long_prefix = vec![b'p'; LONG];
        let all = [
            (true, &b"nobody"[..], &b""[..]),
            (false, b"nobody", b""),
            (true, b"\xff", b""),
            (true, &long_prefix, b""),
            // Read by no outbox, and never read outside of a transaction.
            (true, b"walpost", b"walpost"),
            (false, b"walpost", b"walpost"),
            (true, b"walpost.command", b"walpost.command"),
        ];
        let mut bytes: Vec<u8> = all
            .iter()
            .flat_map(|(t, prefix, _)| logical(*t, prefix))
            .collect();
        bytes.extend(message(b'd', &[b"k", &[0; 17]]));
        let (messages, most) = read(bytes, all.len() + 1, 0).await;
        assert!(most <= 2 * READ_SIZE, "{most}");
        for (message, (is_transactional, _, prefix)) in messages.iter().zip(all) {
            let Ok(ServerMessage::XLogData {
                data, wal_start, ..
            }) = ServerMessage::parse(message)
            else {
                panic!("{message:?}")
            };
            assert_eq!(wal_start.bytes(), 7);
            match Change::parse(data) {
                Ok(Change::Message {
                    transactional,
                    prefix: found,
                    content: b"",
                    lsn,
                    ..
                }) => {
                    assert_eq!(
                        (transactional, found, lsn.bytes()),
                        (is_transactional, prefix, 9)
                    );
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(matches!(
            ServerMessage::parse(&messages[all.len()]),
            Ok(ServerMessage::Keepalive { .. })
        ));
    }

    #[tokio::test]
    async fn a_long_row_of_a_table_that_nobody_reads_counts_and_is_not_held() {
        let length = (LONG as u32).to_be_bytes();
        let row = data(&[b"I\0\0\0\x02N\0\x01t", &length, &vec![b'x'; LONG]]);
        let keepalive = message(b'd', &[b"k", &[0; 17]]);
        let (messages, most) = read([&row[..], &row, &keepalive].concat(), 3, usize::MAX).await;
        assert!(most <= 2 * READ_SIZE, "{most}");
        for message in &messages[..2] {
            let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(message) else {
                panic!("{message:?}")
            };
            let change = Change::parse(data).unwrap();
            assert!(matches!(
                change,
                Change::Message {
                    transactional: true,
                    prefix: b"",
                    ..
                }
            ));
        }
    }

    #[tokio::test]
    async fn a_long_message_that_is_needed_is_held_once_and_its_memory_goes_with_it() {
        let ours = logical(true, b"walpost");
        let whole = ours.len();
        let length = (LONG as u32).to_be_bytes();
        let row = data(&[b"I\0\0\0\x01N\0\x01t", &length, &vec![b'x'; LONG]]);
        let rest = message(b'd', &[&[b'k'; 100]]);
        let (messages, most) = read([ours, row, rest].concat(), 3, whole).await;
        assert!(messages[0].len() > LONG && messages[1].len() > LONG && messages[2].len() == 100);
        assert!(most <= whole + READ_SIZE, "{most}");
    }

    #[tokio::test]
    async fn of_a_message_that_no_record_can_be_made_of_only_the_beginning_is_held() {
        let ours = logical(true, b"walpost");
        let keepalive = message(b'd', &[b"k", &[0; 17]]);
        let longest = ours.len() - 1;
        let (messages, most) = read([ours, keepalive].concat(), 2, longest).await;
        assert!(most <= 2 * READ_SIZE, "{most}");
        let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(&messages[0]) else {
            panic!("{messages:?}")
        };
        let Ok(Change::Message {
            transactional: true,
            prefix: b"walpost",
            content,
            length: LONG,
            ..
        }) = Change::parse(data)
        else {
            panic!("{data:?}")
        };
        assert!((100 << 10..BEGINNING).contains(&content.len()));
        assert_eq!(messages[1].len(), 18);
    }

    #[tokio::test]
    async fn a_long_update_arrives_as_something_that_does_not_count() {
        let length = (LONG as u32).to_be_bytes();
        let update = data(&[b"U\0\0\0\x01N\0\x01t", &length, &vec![b'x'; LONG]]);
        let keepalive = message(b'd', &[b"k", &[0; 17]]);
        let (messages, most) = read([update, keepalive].concat(), 2, usize::MAX).await;
        assert!(most <= 2 * READ_SIZE, "{most}");
        let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(&messages[0]) else {
            panic!("{messages:?}")
        };
        let Ok(Change::Message { transactional, .. }) = Change::parse(data) else {
            panic!("{data:?}")
        };
        assert!(!transactional);
    }

    #[tokio::test]
    async fn before_the_stream_no_length_is_taken_on_trust() {
        for announced in [&b"R\x7f\xff\xff\xf0"[..], b"E\0\0\x75\x31", b"HTTP/1.1 400"] {
            let (ours, mut servers) = tokio::io::duplex(100);
            servers.write_all(announced).await.unwrap();
            let mut framed = Framed::new(ours);
            let error = framed.message().await.unwrap_err().to_string();
            assert!(error.contains("not PostgreSQL"), "{error}");
            assert!(framed.incoming.capacity() <= READ_SIZE);
        }
    }
}
