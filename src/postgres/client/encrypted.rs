//! A socket with TLS, whose read returns all the records that one read of the socket has brought.
//!
//! The server puts each small message into a TLS record of its own, and OpenSSL returns one record at a time. The
//! publisher would then take a turn of its event loop for each message, which costs more than the decryption.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use openssl::{
    error::ErrorStack,
    ssl::{self, Ssl, SslRef},
};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_openssl::SslStream;

use super::socket::Socket;

/// In bytes: the most that one read of the socket takes.
const BUFFER: usize = 256 << 10;

pub struct Encrypted<S = Socket> {
    stream: SslStream<Ciphertext<S>>,
    /// An error that followed data within one read. The next read returns it.
    error: Option<io::Error>,
}

/// The socket as OpenSSL sees it.
struct Ciphertext<S> {
    socket: BufReader<S>,
    /// If not, an empty buffer counts as a socket without data. No task is woken then, so the read must have data to return.
    may_refill: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Encrypted<S> {
    pub fn new(ssl: Ssl, socket: S) -> Result<Self, ErrorStack> {
        let ciphertext = Ciphertext {
            socket: BufReader::with_capacity(BUFFER, socket),
            may_refill: true,
        };
        Ok(Encrypted {
            stream: SslStream::new(ssl, ciphertext)?,
            error: None,
        })
    }

    pub async fn connect(&mut self) -> Result<(), ssl::Error> {
        Pin::new(&mut self.stream).connect().await
    }

    pub fn ssl(&self) -> &SslRef {
        self.stream.ssl()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Encrypted<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Encrypted { stream, error } = self.get_mut();
        if let Some(error) = error.take() {
            return Poll::Ready(Err(error));
        }
        let mut room = buf.remaining();
        ready!(Pin::new(&mut *stream).poll_read(cx, buf))?;
        stream.get_mut().may_refill = false;
        // A read that adds nothing has found no whole record, an error, or the end of the stream.
        while (1..room).contains(&buf.remaining()) {
            room = buf.remaining();
            if let Poll::Ready(read) = Pin::new(&mut *stream).poll_read(cx, buf) {
                *error = read.err();
            }
        }
        stream.get_mut().may_refill = true;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Ciphertext<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.may_refill && self.socket.buffer().is_empty() {
            return Poll::Pending;
        }
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

macro_rules! write_to {
    ($outer:ident . $field:ident) => {
        impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for $outer<S> {
            fn poll_write(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buf: &[u8],
            ) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.$field).poll_write(cx, buf)
            }

            fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                Pin::new(&mut self.$field).poll_flush(cx)
            }

            fn poll_shutdown(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                Pin::new(&mut self.$field).poll_shutdown(cx)
            }
        }
    };
}

write_to!(Encrypted.stream);
write_to!(Ciphertext.socket);

#[cfg(test)]
mod tests {
    use openssl::ssl::{SslContext, SslMethod, SslVersion};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    /// Returns a client and its server. An anonymous cipher spares them a certificate.
    async fn connected() -> (Encrypted<DuplexStream>, SslStream<DuplexStream>) {
        let mut context = SslContext::builder(SslMethod::tls()).unwrap();
        context.set_cipher_list("AECDH:@SECLEVEL=0").unwrap();
        let newest = Some(SslVersion::TLS1_2);
        context.set_max_proto_version(newest).unwrap();
        context.set_read_ahead(true);
        let context = context.build();
        let (near, far) = duplex(BUFFER);
        let mut client = Encrypted::new(Ssl::new(&context).unwrap(), near).unwrap();
        let mut server = SslStream::new(Ssl::new(&context).unwrap(), far).unwrap();
        tokio::try_join!(client.connect(), Pin::new(&mut server).accept()).unwrap();
        (client, server)
    }

    #[tokio::test]
    async fn one_read_takes_all_records_that_fit_and_an_error_comes_after_them() {
        let (mut client, mut server) = connected().await;
        for number in 0..100 {
            server.write_all(&[number; 3]).await.unwrap();
        }
        server.get_mut().write_all(b"no record").await.unwrap();
        let mut read = [0; 400];
        assert_eq!(client.read(&mut read[..100]).await.unwrap(), 100);
        assert_eq!(client.read(&mut read[100..]).await.unwrap(), 200);
        assert!((0..300).all(|at| usize::from(read[at]) == at / 3));
        assert!(client.read(&mut read).await.is_err());
    }
}
