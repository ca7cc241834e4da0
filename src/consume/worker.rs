//! The workers of one consumer: a task for each partition that this process owns.
//!
//! The driver of a source, Kafka or RabbitMQ, keeps a [`WorkerSet`]. It starts a worker when it gets a
//! partition, serves the workers' events, and stops them when it loses the partition or the process ends.
//! Meanwhile the set enforces the limits on dead letters, and shows `/live` that the driver's loop runs.

mod added_partition;
pub mod budget;
mod fetch;
pub mod guard;
mod partition;
mod read_ahead;
pub mod reader;
pub mod runtime;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::{
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        oneshot,
    },
    task::JoinSet,
    time::{interval, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use self::{partition::PartitionWorker, reader::PartitionReader, runtime::ConsumerRuntime};
use super::core::BatchSummary;
use crate::base::error::Stop;

const TICK: Duration = Duration::from_secs(5);

/// What a source's driver has to act on.
pub enum WorkerEvent {
    /// A worker has taken a partition over, and needs its records from `position` on. The driver
    /// confirms through `started`. If it drops that, the worker asks again.
    TakenOver {
        partition: i32,
        position: i64,
        started: oneshot::Sender<()>,
    },
    /// Kafka no longer has a worker's next record. The worker waits for the driver to stop the consumer.
    Gap,
    /// It is time for periodic work.
    Tick,
}

/// What a worker sends to its set.
pub enum WorkerReport {
    Event(WorkerEvent),
    /// A transaction has committed. Its dead letters count towards `dead_letters.guard`.
    Settled(BatchSummary),
    Fatal(Stop),
}

pub struct WorkerSet {
    runtime: Arc<ConsumerRuntime>,
    /// By partition, the token that stops a worker, and its task. Dropping the `JoinSet` aborts that task.
    workers: BTreeMap<i32, (CancellationToken, JoinSet<()>)>,
    sender: UnboundedSender<WorkerReport>,
    reports: UnboundedReceiver<WorkerReport>,
    ticks: tokio::time::Interval,
}

impl WorkerSet {
    pub fn new(runtime: Arc<ConsumerRuntime>) -> Self {
        let (sender, reports) = unbounded_channel();
        WorkerSet {
            runtime,
            workers: BTreeMap::new(),
            sender,
            reports,
            ticks: interval(TICK),
        }
    }

    pub fn start(&mut self, partition: i32, reader: impl PartitionReader) {
        let stop = CancellationToken::new();
        let worker = PartitionWorker {
            partition,
            reader,
            runtime: self.runtime.clone(),
            reports: self.sender.clone(),
            stop: stop.clone(),
        };
        let mut task = JoinSet::new();
        task.spawn(worker.run().in_current_span());
        self.workers.insert(partition, (stop, task));
    }

    pub fn contains(&self, partition: i32) -> bool {
        self.workers.contains_key(&partition)
    }

    /// Waits for the next event. Fails if a worker has a fatal error, or if too many events have failed
    /// (`count_batch`) or are held (`check_held`). Cancel-safe.
    pub async fn next_event(&mut self) -> Result<WorkerEvent, Stop> {
        let ConsumerRuntime { status, guard, .. } = &*self.runtime;
        loop {
            // The tick renews the heartbeat for `/live` even if no worker reports.
            status.set_heartbeat(Some(Instant::now()));
            tokio::select! {
                biased;
                Some(report) = self.reports.recv() => match report {
                    WorkerReport::Event(event) => return Ok(event),
                    WorkerReport::Settled(summary) => guard.count_batch(&summary)?,
                    WorkerReport::Fatal(stop) => return Err(stop),
                },
                _ = self.ticks.tick() => return guard.check_held().map(|()| WorkerEvent::Tick),
            }
        }
    }

    /// Tells these partitions' workers to finish their transactions. The returned future aborts those that
    /// take longer than `grace`, and yields whether all ended by themselves.
    pub fn stop(
        &mut self,
        partitions: &[i32],
        grace: Duration,
    ) -> impl Future<Output = bool> + use<> {
        let workers = Vec::from_iter(partitions.iter().filter_map(|it| self.workers.remove(it)));
        workers.iter().for_each(|(stop, _)| stop.cancel());
        let deadline = Instant::now() + grace;
        async move {
            let mut is_clean = true;
            for (_, mut task) in workers {
                is_clean &= timeout_at(deadline.into(), task.join_next()).await.is_ok();
                task.shutdown().await;
            }
            is_clean
        }
    }

    /// Does the same for all workers, when the driver's loop has ended.
    pub fn stop_all(&mut self) -> impl Future<Output = bool> + use<> {
        // Without a heartbeat, `/live` does not take the ended loop for a stuck one.
        self.runtime.status.set_heartbeat(None);
        let partitions = Vec::from_iter(self.workers.keys().copied());
        self.stop(&partitions, self.runtime.config().delivery.shutdown_grace)
    }
}
