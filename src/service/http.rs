//! The HTTP server. [`publisher`] and [`consumer`] each define their routes; both share the probes,
//! the routes for dead letters and for the [`page`], and the guard.

mod actions;
mod closed_counts;
mod connections;
pub mod consumer;
mod dead_letters;
pub mod find;
mod guard;
pub mod history;
pub mod page;
mod probes;
pub mod publisher;
mod review;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::Request,
    middleware::{self, Next},
    response::IntoResponse as _,
};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::GracefulShutdown,
    service::TowerToHyperService,
};
use tokio::{
    net::TcpListener,
    sync::{Mutex, OwnedSemaphorePermit},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

pub use self::guard::Guard;
use self::{connections::Connections, dead_letters::Refused, probes::PROBE_PATHS};
use crate::{
    base::error::{Exit, Stop},
    stop,
};

/// The lifetime of a connection. A slow reader keeps its response in memory until then.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A client that has not sent its request's head by then is cut off.
const HEAD_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a stop waits for responses in progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The client of one connection.
#[derive(Clone)]
pub struct Client {
    address: SocketAddr,
    /// Whether it connects from this machine.
    is_here: bool,
    /// Its permit for a list of dead letters, released when the connection ends.
    permit: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
}

/// Binds `http.listen`. Returns `None` if that is empty, which switches HTTP off.
pub async fn bind(listen: &str) -> Result<Option<TcpListener>, Stop> {
    if listen.is_empty() {
        return Ok(None);
    }
    match TcpListener::bind(listen).await {
        Ok(listener) => Ok(Some(listener)),
        Err(error) => Err(stop!(
            Exit::Error,
            "cannot listen on {listen}: {error}; choose another address with `http.listen` or WALPOST_HTTP__LISTEN, or \"\" for none"
        )),
    }
}

/// Makes reads check `Host` if the server listens on loopback. Changes always check it, with their token.
pub fn guard_reads(routes: Router, listener: &TcpListener, guard: Guard) -> Router {
    if listener
        .local_addr()
        .is_ok_and(|address| !address.ip().to_canonical().is_loopback())
    {
        return routes;
    }
    let guard = Arc::new(guard);
    routes.layer(middleware::from_fn(move |request: Request, next: Next| {
        let is_guarded = request.method().is_safe() && !PROBE_PATHS.contains(&request.uri().path());
        let refusal = guard
            .allow_read(request.headers())
            .err()
            .filter(|_| is_guarded);
        async move {
            match refusal {
                Some(forbidden) => Refused::from(forbidden).into_response(),
                None => next.run(request).await,
            }
        }
    }))
}

/// Serves requests until `shutdown`.
///
/// It has its own accept loop because with `axum::serve` a client that sends half a request can
/// hold its connection, and delay the stop, without limit.
pub async fn serve(listener: TcpListener, routes: Router, shutdown: CancellationToken) {
    let mut connections = Connections::default();
    let graceful = GracefulShutdown::new();
    loop {
        let (stream, address) = tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Out of file descriptors, most likely: trying at once would only spin.
                    tracing::debug!(%error, "http connection not accepted");
                    sleep(Duration::from_millis(100)).await;
                    continue;
                }
            },
        };
        let ip = address.ip().to_canonical();
        let ours = stream.local_addr().map(|ours| ours.ip().to_canonical());
        let client = Client {
            address,
            is_here: ip.is_loopback() || ours.is_ok_and(|ours| ours == ip),
            permit: Arc::default(),
        };
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            // One request a connection, so that its time limit never cuts a later request.
            .keep_alive(false)
            .serve_connection(
                TokioIo::new(stream),
                TowerToHyperService::new(routes.clone().layer(Extension(client))),
            );
        // Errors are ignored: they mean that the client is gone.
        let answering = timeout(CONNECTION_TIMEOUT, graceful.watch(connection));
        connections.add(ip, tokio::spawn(answering).abort_handle());
    }
    let _ = timeout(STOP_TIMEOUT, graceful.shutdown()).await;
}

#[cfg(test)]
mod tests;
