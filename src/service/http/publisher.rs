//! The routes of a publisher: the probes, `/api/status`, and those of dead letters and the page.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Extension, Json, Router, extract, http::HeaderMap, routing::get};
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::{sync::Mutex, time::timeout};

use super::{
    Client, Guard,
    actions::action_routes,
    closed_counts::ClosedCounts,
    dead_letters::{Flags, HasLetters, Letters, Refused, letter_routes},
    probes::{Probed, probes},
    review::{Reviewed, review_routes},
};
use crate::{
    config::{Config, Mode, Outbox},
    dead_letters::operator::Counted,
    observe::{
        metrics::Metrics,
        snapshot::{Role, Snapshot, State, not_ready_reason},
        status::{PublisherPart, StatusObject, object},
    },
    pipeline::PipelineHandle,
    postgres::slot::facts::{Names, SlotFacts},
};

/// How long `/api/status` waits for fresh facts before it uses those of the last check.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The server's limit for counting dead letters. It is shorter, so that the reply is still awaited.
const COUNT_TIMEOUT: Duration = Duration::from_millis(800);

/// How long a result is reused. The route needs no token, so this bounds the load on the database.
const CACHE_FOR: Duration = Duration::from_secs(1);

/// Queries the slot. Returns `None` if the database is unavailable.
type Refresh = Arc<dyn Fn() -> BoxFuture<'static, Option<SlotFacts>> + Send + Sync>;

/// The slot and its dead letters according to the database; `None` where the query failed.
type Queried = (Option<SlotFacts>, Option<Counted>);

#[derive(Clone)]
pub struct PublisherApi {
    pub(super) state: Arc<State>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) names: Arc<Names>,
    pub(super) refresh: Refresh,
    pub(super) not_ready_after: Duration,
    pub(super) config: Arc<Config>,
    pub(super) letters: Letters,
    pub(super) guard: Arc<Guard>,
    /// The last result for `/api/status`, and its time.
    pub(super) cache: Arc<Mutex<Option<(Instant, Queried)>>>,
    pub(super) closed: Arc<Mutex<ClosedCounts>>,
}

impl PublisherApi {
    pub fn new(pipeline: PipelineHandle, guard: Guard, config: Arc<Config>) -> Self {
        let monitor = pipeline.refresh;
        PublisherApi {
            state: pipeline.state,
            metrics: pipeline.metrics,
            names: pipeline.names,
            refresh: Arc::new(move || {
                let monitor = monitor.clone();
                Box::pin(async move { monitor.facts().await })
            }),
            not_ready_after: config.http.not_ready_after,
            config,
            letters: Letters::new(pipeline.operator),
            guard: Arc::new(guard),
            cache: Arc::default(),
            closed: Arc::default(),
        }
    }

    pub fn routes(self) -> Router {
        probes()
            .route("/api/status", get(status))
            .merge(letter_routes())
            .merge(action_routes())
            .merge(review_routes())
            .with_state(self)
    }

    /// Returns the current state, with the text of errors only if the client may see it.
    fn snapshot(&self, shows_errors: bool) -> Snapshot {
        let state = self.state.lock();
        if shows_errors {
            state.clone()
        } else {
            state.without_errors()
        }
    }

    async fn query(&self) -> Queried {
        let mut cache = self.cache.lock().await;
        if let Some((at, queried)) = &*cache
            && at.elapsed() < CACHE_FOR
        {
            return queried.clone();
        }
        let now = Instant::now();
        let mut closed = self.closed.lock().await;
        let count = self
            .letters
            .operator
            .count(COUNT_TIMEOUT, closed.is_due(now));
        let (facts, counted) = tokio::join!(
            timeout(REFRESH_TIMEOUT, (self.refresh)()),
            timeout(REFRESH_TIMEOUT, count),
        );
        let mut counted = counted.ok().and_then(Result::ok).flatten();
        if let Some(counted) = &mut counted {
            closed.complete(&mut counted.letters, now);
        }
        let queried = (facts.ok().flatten(), counted);
        *cache = Some((Instant::now(), queried.clone()));
        queried
    }
}

impl Probed for PublisherApi {
    fn guard(&self) -> &Guard {
        &self.guard
    }

    fn turned(&self) -> Option<Instant> {
        Some(self.state.lock().stream.as_ref()?.turned)
    }

    fn not_ready(&self, shows_errors: bool) -> Option<String> {
        self.snapshot(shows_errors).not_ready(self.not_ready_after)
    }

    fn metrics_text(&self) -> String {
        self.metrics
            .text(&self.state, &self.names.slot, self.not_ready_after)
    }

    fn is_healthy_standby(&self) -> bool {
        let state = self.state.lock();
        state.role == Role::Standby
            && state.sink_unanswered.is_none()
            && state.two_primaries.is_none()
    }

    fn refused(&self, code: u16) {
        self.metrics.refused_request(code);
    }
}

impl HasLetters for PublisherApi {
    fn letters(&self, _: &mut Flags) -> Result<Letters, Refused> {
        Ok(self.letters.clone())
    }

    fn config(&self) -> &Config {
        &self.config
    }
}

impl Reviewed for PublisherApi {
    fn overview(&self, shows_errors: bool) -> Value {
        let (config, state) = (&*self.config, self.snapshot(shows_errors));
        let table = |outbox: &Outbox| {
            let name = outbox.table.to_string();
            let (size, cleaned_at) = self.metrics.table(&name);
            let is_cleaned = config.cleanup.mode == Mode::Delete;
            json!({
                "table": name,
                "rows": size.map(|size| size.rows),
                "bytes": size.map(|size| size.bytes),
                "keep_seconds": is_cleaned.then(|| config.keep(outbox).as_secs()),
                "cleaned_at": cleaned_at.and_then(|at| Timestamp::from_second(at).ok()),
            })
        };
        let facts = state.slot.as_ref().map(|(facts, _)| facts);
        let other_slots = |facts: &SlotFacts| {
            let slots = facts.other_slots.iter().map(|slot| {
                let retained = facts.behind(slot.restart_lsn);
                json!({ "slot": slot.name, "plugin": slot.plugin, "active": slot.active, "retained_bytes": retained })
            });
            slots.collect::<Vec<_>>()
        };
        json!({
            "process": "publisher",
            "shard": config.postgres.shard.map(|shard| shard.to_string()),
            "group": config.postgres.group,
            "database": facts.map(|facts| &facts.database),
            "broker": config.broker_title(),
            "broker_error": state.broker_error(),
            "not_ready_reason": not_ready_reason(&self.snapshot(true), self.not_ready_after),
            "in_flight_limit": { "rows": config.delivery.in_flight_rows, "bytes": config.delivery.in_flight_bytes },
            "warn_before_seconds": config.wal.warn_before.as_secs(),
            "tables": config.outbox.iter().map(table).collect::<Vec<_>>(),
            "other_slots": facts.map(other_slots),
        })
    }
}

pub(super) async fn status(
    extract::State(api): extract::State<PublisherApi>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Json<StatusObject> {
    // The facts are read first, so that the confirmed position never exceeds the received one.
    let (fresh, counted) = api.query().await;
    let shows_errors = api.shows_errors(&headers, &client);
    let state = api.snapshot(shows_errors);
    let last_counted = || {
        let stream = state.stream.as_ref()?;
        Some(Counted {
            letters: stream.dead_letters?,
            held_keys: stream.held_keys,
        })
    };
    let counted = counted.or_else(last_counted);
    let facts = fresh
        .as_ref()
        .or(state.slot.as_ref().map(|(facts, _)| facts));
    let publisher = PublisherPart::of(&state, api.not_ready_after);
    let mut object = object(&api.names, facts, counted, Some(&publisher));
    // The state loses the facts with its connection, and no limit would then read as "unlimited".
    object.wal.limit_bytes = facts.and_then(|facts| facts.server.slot_limit);
    if let Some(holder) = object.holder.as_mut().filter(|_| !shows_errors) {
        (holder.client, holder.application) = (None, None);
    }
    Json(object)
}
