//! Long lines of COPY, cut into short messages before the client library reads them. It would collect a line in a
//! buffer that grows by doubling and stays with the connection, and abort the process when memory runs out.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsStream};
use tokio_util::io::poll_read_buf;

/// In bytes.
const PIECE: usize = 32 << 10;

/// The length of the line whose pieces follow, if this message announces one. No text has a zero byte.
pub fn announced(message: &[u8]) -> Option<usize> {
    let length = message.strip_prefix(b"\0")?.try_into().ok()?;
    Some(u32::from_be_bytes(length) as usize)
}

/// A connection, from the server's first message on. All other messages pass unchanged.
pub struct Pieces<S> {
    stream: S,
    incoming: BytesMut,
    /// Bytes of our own, which come first.
    inserted: BytesMut,
    /// Bytes that are left of the current message or piece.
    passing: usize,
    /// Bytes of the line after the current piece.
    uncut: usize,
}

impl<S> Pieces<S> {
    pub fn new(stream: S) -> Self {
        Pieces {
            stream,
            incoming: BytesMut::new(),
            inserted: BytesMut::new(),
            passing: 0,
            uncut: 0,
        }
    }

    /// `false`: more has to be read first.
    fn step(&mut self, to: &mut ReadBuf<'_>) -> bool {
        let mut pass = |from: &mut BytesMut, most: usize| {
            let length = most.min(from.len()).min(to.remaining());
            to.put_slice(&from[..length]);
            from.advance(length);
            length
        };
        if !self.inserted.is_empty() {
            pass(&mut self.inserted, usize::MAX);
        } else if self.passing > 0 {
            let passed = pass(&mut self.incoming, self.passing);
            self.passing -= passed;
            return passed > 0;
        } else if self.uncut > 0 {
            self.passing = self.uncut.min(PIECE);
            self.uncut -= self.passing;
            self.inserted.put_u8(b'd');
            self.inserted.put_u32(4 + self.passing as u32);
        } else {
            let Some(&[tag, a, b, c, d]) = self.incoming.first_chunk() else {
                return false;
            };
            // The client library refuses a length that is too small.
            let body = u32::from_be_bytes([a, b, c, d]).saturating_sub(4);
            if tag == b'd' && body as usize > PIECE {
                self.incoming.advance(5);
                self.uncut = body as usize;
                self.inserted.put_slice(b"d\0\0\0\x09\0");
                self.inserted.put_u32(body);
            } else {
                self.passing = (body as usize).saturating_add(5);
            }
        }
        true
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Pieces<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, room) = (self.get_mut(), to.remaining());
        while to.remaining() > 0 {
            if this.step(to) {
                continue;
            }
            if to.remaining() < room {
                break;
            }
            this.incoming.reserve(PIECE);
            let stream = Pin::new(&mut this.stream);
            if ready!(poll_read_buf(stream, cx, &mut this.incoming))? == 0 {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Pieces<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: TlsStream + Unpin> TlsStream for Pieces<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.stream.channel_binding()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        [&[tag][..], &(4 + body.len() as u32).to_be_bytes(), body].concat()
    }

    #[tokio::test]
    async fn only_long_lines_are_cut_however_the_bytes_arrive() {
        let long: Vec<u8> = (1..=251).cycle().take(PIECE + 1).collect();
        let announcement = [&[0][..], &(long.len() as u32).to_be_bytes()].concat();
        assert_eq!(announced(&announcement), Some(long.len()));
        assert_eq!(announced(b"abcd\n"), None);
        let others = [
            message(b'D', &long),
            message(b'd', b"a\n"),
            message(b'c', b""),
        ]
        .concat();
        let pieces = [&announcement, &long[..PIECE], &long[PIECE..]];
        let pieces = pieces.map(|piece| message(b'd', piece)).concat();
        for at_once in [3, 1 << 20] {
            let sent = [&others[..], &message(b'd', &long), &others].concat();
            let (ours, mut servers) = tokio::io::duplex(at_once);
            tokio::spawn(async move { servers.write_all(&sent).await });
            let mut read = Vec::new();
            Pieces::new(ours).read_to_end(&mut read).await.unwrap();
            assert!(read == [&others[..], &pieces, &others].concat());
        }
    }
}
