//! The socket to PostgreSQL, read seldom where much is coming.
//!
//! The walsender hands each message to the system on its own. If we sleep in wait for it, each of
//! them wakes us, and the waking is paid for by the walsender: it takes about as long as all the
//! decoding. So after a read the next one waits for a moment, and what came meanwhile is read at
//! once. The runtime must not wait for the socket either: it is not registered while reads gather.
//! The first few messages after a silence are read as they come, since there is nothing to gather.
//!
//! Within one machine that is half of it. As long as our receive buffer has room, the system carries
//! each message over on its own at once, in the walsender's time; only what finds the buffer full is
//! put together and carried over in large pieces. So there the buffer is small, reads follow each
//! other for as long as they find it full, and then comes a pause that is long enough for it to be
//! full for most of the time. Measured with transactions of one row: half of the walsender's CPU,
//! whatever the congestion control.
//!
//! Another host does that work itself. There the buffer stays large: a small one allows 16 KiB for
//! each round trip, which at one millisecond is a third of what the walsender can send.

#![expect(unsafe_code)]

use std::{
    io,
    net::{Shutdown, SocketAddr},
    ops::RangeInclusive,
    os::fd::OwnedFd,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    thread,
    time::{Duration, Instant},
};

use socket2::{Domain, Type};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf, unix::AsyncFd},
    net::{TcpSocket, TcpStream, UnixStream},
};
use tracing::warn;

use crate::os::reactor;

/// Time from one read to the next. Longer lets the socket's buffer fill up, and the walsender waits.
const GATHER: Duration = Duration::from_micros(200);

/// So long between two reads is a silence. It is longer than [`GATHER`] with a timer's delay.
const SILENCE: Duration = Duration::from_micros(500);

/// In bytes: reads gather once so much has come since a silence. A few small transactions.
const TRICKLE: usize = 2 << 10;

/// Within one machine, after much was read: the walsender writes 100 KB and more in it.
const GATHER_MUCH: Duration = Duration::from_millis(2);

/// In bytes: the receive buffer within one machine, for reads that gather. Linux doubles it and
/// offers about as much as this of it to the sender. It has to be there before the connection is.
const LOCAL_BUFFER: u32 = 16 << 10;

/// In bytes: far below that buffer. A sender holds back a segment that is larger than the window, and
/// the loopback's are as large as the window at first, which shrinks later: without this bound each
/// window's worth waited for the sender's timer, 200 ms.
const LOCAL_SEGMENT: u32 = 4 << 10;

/// A handshake within one machine takes less. At this round trip the small buffer does no harm yet.
const LOCAL_HANDSHAKE: Duration = Duration::from_micros(250);

/// On a busy machine, the server that a handshake wakes can suspend this thread.
const HANDSHAKE_ATTEMPTS: u32 = 3;

/// In bytes: a read that finds so much found the local buffer about full, and the next will, too.
const MUCH: usize = 8 << 10;

/// How long a sender holds back what it finds the window too small for: Linux's shortest
/// retransmission timeout is 200 ms.
const SENDERS_TIMER: RangeInclusive<Duration> =
    Duration::from_millis(150)..=Duration::from_millis(600);

/// In reads: this many consecutive windows that came after the sender's timer are a stall, not jitter.
const STALLED: u32 = 16;

/// In bytes: the receive buffer after that, as large as the one Linux grows for a fast sender at most.
const LARGE_BUFFER: usize = 6 << 20;

/// When a connection is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// As soon as something is there.
    AtOnce,
    /// Seldom where much is coming: reads are at least 200 µs apart, and within one machine up to 2
    /// ms. The thread sleeps for the rest of that time: the runtime's timer counts milliseconds.
    /// So no task of the runtime's workers may read such a connection.
    Gathered,
}

/// A TCP connection that does not gather its reads yet.
pub struct Connected {
    pub stream: TcpStream,
    has_small_buffer: bool,
}

/// Connects to a server. Reads that gather get the small buffer if the server is on this machine.
pub async fn connect(address: SocketAddr, reading: Reading) -> io::Result<Connected> {
    let local = match reading {
        Reading::AtOnce => None,
        Reading::Gathered => connect_within_machine(address).await?,
    };
    Ok(Connected {
        has_small_buffer: local.is_some(),
        stream: match local {
            Some(stream) => stream,
            None => TcpStream::connect(address).await?,
        },
    })
}

/// Connects with the small buffer, unless the server may be on another host.
///
/// A server in another container shares our kernel, but its address does not show that. Only such a
/// server has completed the handshake when the system call returns. Any other handshake is abandoned.
async fn connect_within_machine(address: SocketAddr) -> io::Result<Option<TcpStream>> {
    for _ in 0..HANDSHAKE_ATTEMPTS {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        // Without the bound the small buffer is worse than a large one.
        if socket.set_tcp_mss(LOCAL_SEGMENT).is_err() {
            break;
        }
        socket.set_recv_buffer_size(LOCAL_BUFFER as usize)?;
        if address.ip().is_loopback() {
            let socket = TcpSocket::from_std_stream(socket.into());
            return socket.connect(address).await.map(Some);
        }
        let began = Instant::now();
        // The ordinary connection that follows a failure reports its cause.
        let _in_progress = socket.connect(&address.into());
        if socket.peer_addr().is_err() {
            break;
        }
        // If this thread was suspended meanwhile, a distant server has had time to answer.
        if began.elapsed() < LOCAL_HANDSHAKE {
            return TcpStream::from_std(socket.into()).map(Some);
        }
    }
    Ok(None)
}

/// A connected stream socket.
pub struct Socket {
    inner: Arc<socket2::Socket>,
    /// Registered to be woken by what arrives, except while reads gather.
    arrival: Option<AsyncFd<Arc<socket2::Socket>>>,
    /// The last read left nothing, so the next one waits for `arrival`.
    is_empty: bool,
    /// In bytes.
    since_silence: usize,
    /// Another descriptor of the same socket, registered for room to write alone: what arrives wakes
    /// no task through it.
    room: AsyncFd<Arc<socket2::Socket>>,
    reading: Reading,
    /// Its receive buffer is small, see [`connect`].
    is_local: bool,
    /// In bytes, since the last pause.
    gathered: usize,
    /// Windows in a row that came after the sender's timer.
    late: u32,
    /// To be over since the last read before the next one.
    pause: Duration,
    last_read: Instant,
}

impl Socket {
    /// `reading` must be the one that [`connect`] got.
    pub fn tcp(connected: Connected, reading: Reading) -> io::Result<Self> {
        let descriptor = connected.stream.into_std()?.into();
        Socket::new(descriptor, reading, connected.has_small_buffer)
    }

    pub fn unix(stream: UnixStream, reading: Reading) -> io::Result<Self> {
        Socket::new(stream.into_std()?.into(), reading, false)
    }

    fn new(descriptor: OwnedFd, reading: Reading, is_local: bool) -> io::Result<Self> {
        let inner = socket2::Socket::from(descriptor);
        Ok(Socket {
            room: registered(Arc::new(inner.try_clone()?), Interest::WRITABLE)?,
            inner: Arc::new(inner),
            arrival: None,
            is_empty: false,
            since_silence: 0,
            reading,
            is_local,
            gathered: 0,
            late: 0,
            pause: Duration::ZERO,
            last_read: Instant::now(),
        })
    }

    /// Registers the socket for reading, unless it is registered.
    fn arrival(&mut self) -> io::Result<&AsyncFd<Arc<socket2::Socket>>> {
        let register = || registered(self.inner.clone(), Interest::READABLE);
        let arrival = match (self.arrival.take(), self.reading) {
            (Some(arrival), _) => arrival,
            (None, Reading::AtOnce) => register()?,
            (None, Reading::Gathered) => reactor::on_this_thread(register)?,
        };
        Ok(self.arrival.insert(arrival))
    }

    /// Notes a read and how long the next one waits.
    fn has_read(&mut self, bytes: usize) -> io::Result<()> {
        let waited = self.last_read.elapsed();
        self.last_read += waited;
        if self.reading == Reading::AtOnce {
            return Ok(());
        }
        if self.is_local {
            let is_late = bytes >= MUCH && SENDERS_TIMER.contains(&waited);
            self.late = if is_late { self.late + 1 } else { 0 };
            if self.late == STALLED {
                self.grow()?;
            }
        }
        if waited >= SILENCE {
            self.since_silence = 0;
        }
        self.since_silence = self.since_silence.saturating_add(bytes);
        if self.since_silence < TRICKLE && self.gathered == 0 {
            return Ok(());
        }
        (self.arrival, self.is_empty) = (None, false);
        self.gathered += bytes;
        if self.is_local && bytes >= MUCH {
            return Ok(());
        }
        let was_much = self.is_local && self.gathered >= MUCH;
        self.pause = if was_much { GATHER_MUCH } else { GATHER };
        self.gathered = 0;
        Ok(())
    }

    /// Leaves the small buffer for good. No system was seen to need it with [`LOCAL_SEGMENT`], but
    /// the rules of a window differ between systems, and a stream that crawls at a window per timer
    /// is alive to everyone who watches it.
    fn grow(&mut self) -> io::Result<()> {
        self.is_local = false;
        self.inner.set_recv_buffer_size(LARGE_BUFFER)?;
        warn!(
            reads = STALLED,
            "the server sent only one TCP window per timer; raised the size of the receive buffer"
        );
        Ok(())
    }
}

/// The runtime tells when the socket is ready for `interest`, until it is dropped.
fn registered(
    socket: Arc<socket2::Socket>,
    interest: Interest,
) -> io::Result<AsyncFd<Arc<socket2::Socket>>> {
    // SAFETY: the shared socket keeps its descriptor for all its life.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest)? })
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.is_empty {
                // Cleared before the read, so that what arrives during it is not missed.
                ready!(self.arrival()?.poll_read_ready(cx))?.clear_ready();
                self.is_empty = false;
            }
            if !self.pause.is_zero() {
                thread::sleep(self.pause.saturating_sub(self.last_read.elapsed()));
                self.pause = Duration::ZERO;
            }
            // SAFETY: nothing but `recv` writes there, and it makes no initialized byte uninitialized.
            match self.inner.recv(unsafe { buf.unfilled_mut() }) {
                Ok(read) => {
                    // SAFETY: `recv` wrote this many bytes.
                    unsafe { buf.assume_init(read) };
                    buf.advance(read);
                    self.is_empty = read > 0 && buf.remaining() > 0;
                    return Poll::Ready(self.has_read(read));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.is_empty = true,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut room = ready!(self.room.poll_write_ready(cx))?;
            match room.try_io(|socket| socket.get_ref().send(buf)) {
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(sent) => return Poll::Ready(sent),
                Err(_full) => {}
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.inner.shutdown(Shutdown::Write))
    }
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    async fn connected() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = connect(address, Reading::Gathered).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        server.set_nodelay(true).unwrap();
        (Socket::tcp(stream, Reading::Gathered).unwrap(), server)
    }

    /// Several of the server's segments fit into the small buffer, whatever the window does.
    #[tokio::test]
    async fn the_servers_segments_are_far_below_the_local_buffer() {
        let (socket, server) = connected().await;
        assert!(socket.inner.recv_buffer_size().unwrap() <= 2 * LOCAL_BUFFER as usize);
        let segment = SockRef::from(&server).tcp_mss().unwrap();
        assert!(segment <= LOCAL_SEGMENT, "{segment}");
    }

    #[tokio::test]
    async fn a_server_on_this_machine_is_recognised_without_a_loopback_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Linux takes this address for its own.
        let address = SocketAddr::from(([0; 4], listener.local_addr().unwrap().port()));
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        // A handshake that a busy machine has delayed counts as distant.
        for _ in 0..1000 {
            let connected = connect(address, Reading::Gathered).await.unwrap();
            if connected.has_small_buffer {
                return;
            }
        }
        panic!("no connection got the small buffer");
    }

    #[tokio::test]
    async fn a_server_that_does_not_answer_at_once_gets_no_small_buffer() {
        let listener = socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        listener.bind(&any_port.into()).unwrap();
        listener.listen(0).unwrap();
        let port = listener.local_addr().unwrap().as_socket().unwrap().port();
        let address = SocketAddr::from(([0; 4], port));
        // It fills the listener's queue, so the next handshake gets no answer.
        let _waiting = std::net::TcpStream::connect(address).unwrap();
        assert!(connect_within_machine(address).await.unwrap().is_none());
    }

    /// A server whose TCP lets a window out per timer is not read like that for long.
    #[tokio::test]
    async fn windows_that_come_late_one_after_the_other_end_the_small_buffer() {
        let (mut socket, mut server) = connected().await;
        let trickle = tokio::spawn(async move {
            let window = [1; MUCH + 1];
            while server.write_all(&window).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });
        let small = socket.inner.recv_buffer_size().unwrap();
        let mut window = vec![0; 64 << 10];
        while socket.is_local {
            assert!(socket.read(&mut window).await.unwrap() > 0);
        }
        assert!(socket.inner.recv_buffer_size().unwrap() > small);
        trickle.abort();
    }

    /// Small pieces and ones that are many times as large as the local buffer arrive as they were
    /// written, whichever way they are read, and what is written meanwhile goes out.
    #[tokio::test]
    async fn a_gathered_connection_brings_all_bytes_in_order() {
        for reading in [Reading::AtOnce, Reading::Gathered] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let sizes = (0..2000).map(|n| if n % 200 == 0 { 300_000 } else { 1 + n % 90 });
            let pieces: Vec<Vec<u8>> = sizes.map(|size| vec![size as u8; size]).collect();
            let expected = pieces.concat();
            let server = tokio::spawn(async move {
                let (mut server, _) = listener.accept().await.unwrap();
                server.set_nodelay(true).unwrap();
                for piece in pieces {
                    server.write_all(&piece).await.unwrap();
                }
                let mut answer = [0; 4];
                server.read_exact(&mut answer).await.unwrap();
                answer
            });
            let stream = connect(address, reading).await.unwrap();
            let mut socket = Socket::tcp(stream, reading).unwrap();
            let mut received = vec![0; expected.len()];
            socket.read_exact(&mut received[..1000]).await.unwrap();
            socket.write_all(b"seen").await.unwrap();
            socket.read_exact(&mut received[1000..]).await.unwrap();
            assert!(received == expected, "{reading:?}");
            assert_eq!(&server.await.unwrap(), b"seen");
        }
    }
}
