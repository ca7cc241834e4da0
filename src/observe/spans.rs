//! The spans of sampled events on their way to an OpenTelemetry collector. As with the log, the
//! process has one destination for them, which [`start`] sets.
//!
//! [`export`] only appends to a bounded queue, so a slow collector costs spans and nothing else.
//! The SDK's batch processor is not used, because it does not tell how many spans it drops.

#[cfg(feature = "opentelemetry")]
mod otlp;
mod variables;

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::variables::{BadVariable, Batching, Settings};
use crate::{base::finding::Findings, config::Config, core::record::span::Span, os::env::Env};

/// How long a process that ends waits for its last spans.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Where batches of spans go.
trait Collector {
    /// Returns how many of the spans the collector has accepted.
    fn send(&mut self, spans: Vec<Span>) -> impl Future<Output = u64> + Send;
}

#[derive(Clone, Default)]
struct Counters {
    exported: Counter,
    queue_full: Counter,
    export_failed: Counter,
}

struct Queue {
    spans: Mutex<VecDeque<Span>>,
    batching: Batching,
    has_batch: Notify,
    ending: CancellationToken,
    counters: Counters,
}

impl Queue {
    fn new(batching: Batching) -> Self {
        Queue {
            spans: Mutex::default(),
            batching,
            has_batch: Notify::new(),
            ending: CancellationToken::new(),
            counters: Counters::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Span>> {
        self.spans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, span: Span) {
        let mut spans = self.lock();
        if spans.len() >= self.batching.queue_size {
            if self.counters.queue_full.inc() == 0 {
                warn!(
                    "spans are lost, because {} already wait for the collector; walpost_spans_lost_total counts them. \
                     If the collector is healthy, raise OTEL_BSP_MAX_QUEUE_SIZE",
                    spans.len()
                );
            }
            return;
        }
        spans.push_back(span);
        if spans.len() == self.batching.batch_size {
            self.has_batch.notify_one();
        }
    }

    fn take_batch(&self) -> Vec<Span> {
        let mut spans = self.lock();
        let count = spans.len().min(self.batching.batch_size);
        spans.drain(..count).collect()
    }

    /// Sends each full batch at once and a smaller one after the delay, until the queue is ending and empty.
    async fn send_to(&self, mut collector: impl Collector) {
        loop {
            if self.lock().len() < self.batching.batch_size {
                tokio::select! {
                    () = self.has_batch.notified() => {}
                    () = self.ending.cancelled() => {}
                    () = sleep(self.batching.delay) => {}
                }
            }
            let is_ending = self.ending.is_cancelled();
            let batch = self.take_batch();
            let count = batch.len() as u64;
            if count > 0 {
                let accepted = collector.send(batch).await;
                self.counters.exported.inc_by(accepted);
                self.counters.export_failed.inc_by(count - accepted);
            } else if is_ending {
                return;
            }
        }
    }
}

/// The task that sends spans, if tracing is on.
pub struct Exporter(Option<JoinHandle<()>>);

impl Exporter {
    /// Sends the spans that are left, for at most [`FLUSH_WITHIN`].
    pub async fn finish(self) {
        let Some((task, queue)) = self.0.zip(QUEUE.get()) else {
            return;
        };
        queue.ending.cancel();
        if timeout(FLUSH_WITHIN, task).await.is_err() {
            warn!(
                "the last spans are lost: the collector did not take them within {FLUSH_WITHIN:?}"
            );
        }
    }
}

/// Starts the export, if `tracing.enabled` asks for it. A failure is logged, and costs only the spans.
pub fn start(config: &Config, env: &Env) -> Exporter {
    if !config.tracing.enabled {
        return Exporter(None);
    }
    if let Some(variable) = variables::turned_off_by(env) {
        info!("no spans are exported, because of {variable}");
        return Exporter(None);
    }
    let (settings, bad) = Settings::read(env, config.delivery.in_flight_rows);
    for BadVariable { name, effect, fix } in bad {
        warn!("{name} {effect}: {fix}");
    }
    Exporter(settings.and_then(|settings| {
        let task = spawn(config, settings);
        task.inspect_err(|error| warn!("no spans are exported: {error:#}"))
            .ok()
    }))
}

/// Reports the variables that [`start`] would warn of.
pub fn check(config: &Config, env: &Env, findings: &mut Findings) {
    if !config.tracing.enabled || variables::turned_off_by(env).is_some() {
        return;
    }
    let (_, bad) = Settings::read(env, config.delivery.in_flight_rows);
    for BadVariable { name, effect, fix } in bad {
        findings.warn("config.tracing", &name, format!("{name} {effect}"), fix);
    }
}

#[cfg(feature = "opentelemetry")]
fn spawn(config: &Config, settings: Settings) -> anyhow::Result<JoinHandle<()>> {
    let collector = otlp::Otlp::new(&settings, config.rabbitmq.is_some())?;
    info!("exporting spans to {}", settings.address());
    let queue = QUEUE.get_or_init(|| Queue::new(settings.batching));
    Ok(tokio::spawn(queue.send_to(collector)))
}

#[cfg(not(feature = "opentelemetry"))]
fn spawn(_: &Config, _: Settings) -> anyhow::Result<JoinHandle<()>> {
    unreachable!("this build's configuration refuses tracing.enabled")
}

#[inline]
pub fn is_on() -> bool {
    QUEUE.get().is_some()
}

/// Queues a span, or counts it as lost. It never waits.
pub fn export(span: Span) {
    if let Some(queue) = QUEUE.get() {
        queue.push(span);
    }
}

/// Adds the counters of spans, which publishers and consumers share.
pub fn register(registry: &mut Registry) {
    let counters = QUEUE.get().map(|queue| queue.counters.clone());
    let (counters, lost) = (
        counters.unwrap_or_default(),
        Family::<_, Counter>::default(),
    );
    for (reason, counter) in [
        ("queue_full", counters.queue_full),
        ("export_failed", counters.export_failed),
    ] {
        lost.get_or_create(&[("reason", reason)])
            .inc_by(counter.get());
    }
    registry.register(
        "walpost_spans_exported",
        "Spans that the OpenTelemetry collector accepted",
        counters.exported,
    );
    registry.register(
        "walpost_spans_lost",
        "Spans that were dropped, by reason: queue_full or export_failed",
        lost,
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::span::{Operation, Parent, TracedEvent};

    /// Rejects one span of each batch, and keeps the batches' sizes.
    impl Collector for &mut Vec<usize> {
        async fn send(&mut self, spans: Vec<Span>) -> u64 {
            self.push(spans.len());
            spans.len() as u64 - 1
        }
    }

    #[tokio::test]
    async fn the_end_sends_all_that_is_queued_and_each_span_is_counted_once() {
        let queue = Queue::new(Batching {
            queue_size: 8,
            batch_size: 3,
            delay: Duration::from_secs(3600),
        });
        let parent = Parent {
            trace_id: 1,
            span_id: 1,
            flags: 1,
        };
        for _ in 0..12 {
            queue.push(Span {
                event: TracedEvent::new(parent, None, "topic", "id"),
                operation: Operation::Send,
                end: jiff::Timestamp::UNIX_EPOCH,
                duration: Duration::ZERO,
                error_code: None,
            });
        }
        queue.ending.cancel();
        let mut batches = Vec::new();
        queue.send_to(&mut batches).await;
        assert_eq!(batches, [3, 3, 2]);
        let all = queue.counters;
        let counts = [all.exported, all.export_failed, all.queue_full].map(|one| one.get());
        assert_eq!(counts, [5, 3, 4]);
    }
}
