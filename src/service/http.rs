//! GET /live, /ready, /metrics, /api/status, which change nothing; and operators' work on dead
//! letters.

pub mod consumer;
mod dead_letters;
mod guard;
mod places;
mod probes;

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

pub use crate::dead_letters::operator_session::OperatorSession;
use axum::{Extension, Json, Router, extract::State as Handed, http::HeaderMap, routing::get};
pub use dead_letters::letter_routes;
pub use guard::Guard;
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::GracefulShutdown,
    service::TowerToHyperService,
};
use places::Places;
pub use probes::{Probed, probes};
use tokio::{
    net::TcpListener,
    sync::{Mutex, OwnedSemaphorePermit},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    dead_letters::operator::Counted,
    error::{Exit, Stop},
    observe::{
        metrics::Metrics,
        snapshot::{Role, Snapshot, State},
        status::{PublisherPart, StatusObject, object},
    },
    postgres::slot::facts::{Names, SlotFacts},
    stop,
};

/// A connection ends after this: who reads slowly keeps the answer in our memory.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A client that has not sent its request's head by then is cut off.
const HEAD_TIMEOUT: Duration = Duration::from_secs(3);

/// How long `/api/status` waits for fresh facts before it takes the last ones.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long dead letters are counted for it: less, so that the answer is still awaited.
const COUNT_TIMEOUT: Duration = Duration::from_millis(800);

/// Facts count as fresh for so long: anybody may ask, and each time the server would have to work.
const FRESH: Duration = Duration::from_secs(1);

/// How long a stop waits for answers under way.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the server for facts; `None` when it cannot be asked now.
pub type Refresh =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Option<SlotFacts>> + Send>> + Send + Sync>;

/// Who asks.
#[derive(Clone)]
pub struct Client {
    address: SocketAddr,
    /// From this machine.
    is_here: bool,
    /// Given back when the connection ends.
    turn: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
}

/// What the server says of the slot and of its dead letters; `None` where it doesn't.
type Queried = (Option<SlotFacts>, Option<Counted>);

/// What those who need no token share.
#[derive(Default)]
pub struct Anybody {
    /// When the server was last asked for `/api/status`, and what it said.
    queried: Mutex<Option<(Instant, Queried)>>,
}

#[derive(Clone)]
pub struct Shared {
    pub state: Arc<State>,
    pub metrics: Arc<Metrics>,
    pub names: Arc<Names>,
    pub refresh: Refresh,
    pub not_ready_after: Duration,
    pub operator: Arc<OperatorSession>,
    pub guard: Arc<Guard>,
    pub anybody: Arc<Anybody>,
}

impl Probed for Shared {
    fn guard(&self) -> &Guard {
        &self.guard
    }

    fn turned(&self) -> Option<Instant> {
        Some(self.state.lock().stream.as_ref()?.turned)
    }

    fn not_ready(&self, shows_errors: bool) -> Option<String> {
        self.state(shows_errors).not_ready(self.not_ready_after)
    }

    fn metrics_text(&self) -> String {
        self.metrics
            .text(&self.state, &self.names.slot, self.not_ready_after)
    }

    fn is_healthy_standby(&self) -> bool {
        let state = self.state.lock();
        state.role == Role::Standby && state.kafka_unanswered.is_none()
    }

    fn refused(&self, code: u16) {
        self.metrics.refused_request(code);
    }
}

impl Shared {
    /// The state of now, with what errors say or without it.
    fn state(&self, shows_errors: bool) -> Snapshot {
        let state = self.state.lock();
        match shows_errors {
            true => state.clone(),
            false => state.without_errors(),
        }
    }

    async fn query(&self) -> Queried {
        let mut queried = self.anybody.queried.lock().await;
        if let Some((at, known)) = &*queried
            && at.elapsed() < FRESH
        {
            return known.clone();
        }
        let (fresh, counted) = tokio::join!(
            timeout(REFRESH_TIMEOUT, (self.refresh)()),
            timeout(REFRESH_TIMEOUT, self.operator.count(COUNT_TIMEOUT)),
        );
        let counted = counted.ok().and_then(Result::ok).flatten();
        let now = (fresh.ok().flatten(), counted);
        *queried = Some((Instant::now(), now.clone()));
        now
    }
}

/// Takes the address of `http.listen`; `None` when it is empty, which switches HTTP off.
pub async fn bind(listen: &str) -> Result<Option<TcpListener>, Stop> {
    if listen.is_empty() {
        return Ok(None);
    }
    match TcpListener::bind(listen).await {
        Ok(listener) => Ok(Some(listener)),
        Err(error) => Err(stop!(
            Exit::Error,
            "cannot listen on {listen}: {error}; choose another address with `http.listen`, or \"\" for none"
        )),
    }
}

/// Answers until `shutdown`.
///
/// An own accept loop, because `axum::serve` lets a client that sends half a request hold its connection, and the stop,
/// without end.
pub async fn serve(listener: TcpListener, routes: Router, shutdown: CancellationToken) {
    let mut places = Places::default();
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
            turn: Arc::default(),
        };
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            // So that what ends a connection never ends the next request on it.
            .keep_alive(false)
            .serve_connection(
                TokioIo::new(stream),
                TowerToHyperService::new(routes.clone().layer(Extension(client))),
            );
        // A client that went away is its own affair.
        let answering = timeout(CONNECTION_TIMEOUT, graceful.watch(connection));
        places.take(ip, tokio::spawn(answering).abort_handle());
    }
    let _ = timeout(STOP_TIMEOUT, graceful.shutdown()).await;
}

/// Of a publisher.
pub fn router(shared: Shared) -> Router {
    probes()
        .route("/api/status", get(status))
        .merge(letter_routes(shared.operator.clone()))
        .with_state(shared)
}

async fn status(
    Handed(shared): Handed<Shared>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Json<StatusObject> {
    // Facts first: what was confirmed then is never above what was received a moment later.
    let (fresh, counted) = shared.query().await;
    let shows_errors = shared.shows_errors(&headers, &client);
    let state = shared.state(shows_errors);
    let known = || {
        Some(Counted {
            letters: state.stream.as_ref()?.dead_letters?,
            held_keys: state.stream.as_ref()?.held_keys,
        })
    };
    let counted = counted.or_else(known);
    let facts = fresh
        .as_ref()
        .or(state.slot.as_ref().map(|(facts, _)| facts));
    let lag = facts.and_then(SlotFacts::confirmed_lag_bytes);
    let publisher = PublisherPart::of(&state, lag, shared.not_ready_after);
    let mut object = object(&shared.names, facts, counted, Some(&publisher));
    if let Some(holder) = object.holder.as_mut().filter(|_| !shows_errors) {
        (holder.client, holder.application) = (None, None);
    }
    Json(object)
}

#[cfg(test)]
mod tests;
