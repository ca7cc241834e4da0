//! GET /live, /ready and /metrics, and who may see errors: the same for publishers and consumers.

use std::time::{Duration, Instant};

use axum::{
    Extension, Json, Router,
    extract::{Query, State},
    http::{HeaderMap, StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use serde::Deserialize;
use serde_json::json;

use super::{Client, Guard, guard::Forbidden};
use crate::observe::metrics::CONTENT_TYPE;

/// A loop turns at least every few seconds. One that has not for so long is dead.
const STANDSTILL: Duration = Duration::from_secs(60);

pub trait Probed: Clone + Send + Sync + 'static {
    fn guard(&self) -> &Guard;

    /// When the loop last turned; `None` while none runs.
    fn turned(&self) -> Option<Instant>;

    /// Why it is not ready. `shows_errors`: with the text of errors.
    fn not_ready(&self, shows_errors: bool) -> Option<String>;

    fn metrics_text(&self) -> String;

    /// It waits for another process, and could take its place.
    fn is_healthy_standby(&self) -> bool {
        false
    }

    /// Counts a request that was refused with this status.
    fn refused(&self, _code: u16) {}

    /// Whether changes and payloads are for this client. Refusals are logged from time to time.
    fn allow(&self, headers: &HeaderMap, client: &Client) -> Result<(), Forbidden> {
        let allowed = self.guard().allow(headers);
        if let Err(Forbidden(code, why)) = &allowed {
            let code = code.as_u16();
            self.refused(code);
            if self.guard().is_time_to_log() {
                let client = client.address;
                tracing::warn!(%client, code, "request refused: {why}");
            }
        }
        allowed
    }

    /// This client has a token.
    fn is_operator(&self, headers: &HeaderMap, client: &Client) -> bool {
        headers.contains_key(header::AUTHORIZATION) && self.allow(headers, client).is_ok()
    }

    /// Whether this client may see the text of errors. They name hosts, databases and roles, which are no secret on this machine.
    fn shows_errors(&self, headers: &HeaderMap, client: &Client) -> bool {
        client.is_here || self.is_operator(headers, client)
    }
}

/// These answer under any `Host`, because Prometheus and load balancers choose the name.
pub(super) const PROBE_PATHS: [&str; 3] = ["/live", "/ready", "/metrics"];

pub fn probes<P: Probed>() -> Router<P> {
    Router::new()
        .route("/live", get(live::<P>))
        .route("/ready", get(ready::<P>))
        .route("/metrics", get(metrics::<P>))
}

async fn live<P: Probed>(State(process): State<P>) -> (StatusCode, &'static str) {
    match process.turned() {
        Some(at) if at.elapsed() >= STANDSTILL => {
            (StatusCode::SERVICE_UNAVAILABLE, "the loop stands still\n")
        }
        _ => (StatusCode::OK, "live\n"),
    }
}

/// The query of `/ready`.
#[derive(Deserialize)]
pub(super) struct Wanted {
    /// `ok`: a healthy standby counts as ready, so that a rolling update can replace the publisher.
    pub standby: Option<String>,
}

pub(super) async fn ready<P: Probed>(
    State(process): State<P>,
    Extension(client): Extension<Client>,
    Query(wanted): Query<Wanted>,
    headers: HeaderMap,
) -> impl IntoResponse {
    let is_fine = wanted.standby.as_deref() == Some("ok") && process.is_healthy_standby();
    let is_own_host = process.guard().allow_read(&headers).is_ok();
    let reason = process.not_ready(is_own_host && process.shows_errors(&headers, &client));
    let reason = reason.filter(|_| !is_fine);
    let code = match reason {
        None => StatusCode::OK,
        Some(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    let object = json!({ "ready": reason.is_none(), "reason": reason });
    (code, Json(object))
}

async fn metrics<P: Probed>(State(process): State<P>) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, CONTENT_TYPE)],
        process.metrics_text(),
    )
}
