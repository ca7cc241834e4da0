//! Opens a TCP connection to the first address of a name that answers, as in RFC 8305. The library's own
//! connector divides its time among the addresses, which can leave each less than a round trip.

use std::{
    io,
    net::SocketAddr,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpStream, lookup_host},
    time::{sleep, timeout},
};
use tower_service::Service;

use super::address;

/// The next address is tried after this time, while the earlier attempts go on.
const HEAD_START: Duration = Duration::from_millis(250);

/// Probes keep a gateway from forgetting a connection while its request takes long.
const KEEP_ALIVE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub struct TcpConnector {
    /// The limit for all addresses together.
    pub timeout: Duration,
}

impl TcpConnector {
    pub async fn open(self, url: &Uri) -> io::Result<TcpStream> {
        let mut addresses = Vec::from_iter(lookup_host(address(url)).await?);
        // A network may drop all of IPv6 or IPv4, so the second attempt uses the other.
        let is_other = |it: &SocketAddr| it.is_ipv4() != addresses[0].is_ipv4();
        if let Some(other) = addresses.iter().position(is_other) {
            addresses[1..=other].rotate_right(1);
        }
        let head_start = HEAD_START.min(self.timeout / addresses.len().max(1) as u32);
        let attempts = Vec::from_iter(addresses.into_iter().map(TcpStream::connect));
        let stream = timeout(self.timeout, race(attempts, head_start)).await??;
        // The connection also works without these.
        let _ = stream.set_nodelay(true);
        let _ =
            SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE));
        Ok(stream)
    }
}

/// Returns the first success, or else the first error. Each failure starts the next attempt at once.
async fn race<T>(
    attempts: Vec<impl Future<Output = io::Result<T>>>,
    head_start: Duration,
) -> io::Result<T> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut first_error = None;
    loop {
        running.extend(waiting.next());
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => first_error = first_error.or(Some(error)),
                None => return Err(first_error.unwrap_or_else(|| io::Error::other("the name has no address"))),
            },
            () = sleep(head_start) => {}
        }
    }
}

/// The library's tunnel takes a connector in this form.
impl Service<Uri> for TcpConnector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connector = *self;
        Box::pin(async move { connector.open(&url).await.map(TokioIo::new) })
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn an_address_may_still_answer_after_all_others_were_tried() {
        let last_began = Notify::new();
        let attempt = async |number| {
            match number {
                0 => return Err(io::ErrorKind::ConnectionRefused.into()),
                2 => {
                    last_began.notified().await;
                    return Ok(number);
                }
                7 => last_began.notify_one(),
                _ => {}
            }
            pending().await
        };
        let winner = race((0..8).map(&attempt).collect(), Duration::from_millis(1));
        assert_eq!(winner.await.unwrap(), 2);
    }
}
