//! The event loop of a queue's consumer. It waits for the advisory lock that makes this process the
//! queue's only reader, and then runs two tasks for one *term*:
//!
//! ```text
//! RabbitMQ ── messages ──▶ subscriber ── records ──▶ worker ──▶ handler and database
//!          ◀──── acks ────            ◀─ position ──
//! ```
//!
//! The subscriber starts once the worker has its position, because RabbitMQ limits how often it delivers a
//! message, and none could be settled while the database is down.
//! The subscriber reconnects by itself. A term ends when the lock is lost or the worker is fenced.

use std::{mem, pin::pin, sync::Arc, time::Duration};

use tokio::{
    sync::{
        Mutex,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        watch,
    },
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, warn};

use super::{PARTITION, lock::QueueLock, run_subscriber};
use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::QueueSettings,
        core::ConsumerRecord,
        source::DISCONNECT_TIMEOUT,
        status::Component,
        worker::{
            WorkerEvent, WorkerSet,
            reader::{PartitionReader, ReadResult},
            runtime::ConsumerRuntime,
        },
    },
    os::shutdown::Shutdown,
    stop,
};

/// The pause between two terms, in which the server releases the lock of the first.
const PAUSE: Duration = Duration::from_secs(1);

/// The subscriber's end of its channels to the worker, and what else it needs.
pub struct QueueFeed {
    pub runtime: Arc<ConsumerRuntime>,
    pub queue: QueueSettings,
    /// The offset that the subscriber gives to the first message: the worker's position at its take-over.
    pub position: i64,
    /// Bounded by `consumer.prefetch`.
    pub records: UnboundedSender<ConsumerRecord>,
    /// The position of this worker's last commit, or 0 before the first.
    pub committed: watch::Receiver<i64>,
    /// Asks the subscriber to acknowledge what is committed, and to disconnect.
    pub stop: CancellationToken,
}

/// The worker's end. It never fails, because the subscriber handles all errors.
struct QueueReader {
    records: Mutex<UnboundedReceiver<ConsumerRecord>>,
    committed: watch::Sender<i64>,
}

impl PartitionReader for QueueReader {
    async fn next(&self) -> ReadResult {
        let next = self.records.lock().await.recv().await;
        match next {
            Some(record) => Ok(record),
            // The subscriber has ended. The worker goes on until the driver stops it.
            None => std::future::pending().await,
        }
    }

    fn try_next(&self) -> Option<ReadResult> {
        self.records.try_lock().ok()?.try_recv().ok().map(Ok)
    }

    fn acknowledge(&self, position: i64) {
        self.committed
            .send_if_modified(|last| mem::replace(last, position) != position);
    }
}

/// Applies events until a signal or a fatal error.
pub async fn run(
    runtime: &Arc<ConsumerRuntime>,
    queue: &QueueSettings,
    shutdown: &Shutdown,
) -> Result<(), Stop> {
    loop {
        let mut lock = QueueLock::new(runtime);
        // After a signal this returns `None` at once, so it also ends the loop after a term.
        let Some(acquired) = shutdown.until_requested(lock.acquire()).await else {
            return Ok(());
        };
        acquired?;
        let workers = WorkerSet::new(runtime.clone());
        run_term(runtime, queue, lock, workers, shutdown).await?;
        shutdown.until_requested(sleep(PAUSE)).await;
    }
}

async fn run_term(
    runtime: &Arc<ConsumerRuntime>,
    queue: &QueueSettings,
    mut lock: QueueLock<'_>,
    mut workers: WorkerSet,
    shutdown: &Shutdown,
) -> Result<(), Stop> {
    let (to_worker, records) = unbounded_channel();
    let (committed, from_worker) = watch::channel(0);
    let records = Mutex::new(records);
    workers.start(PARTITION, QueueReader { records, committed });
    let stop_subscriber = CancellationToken::new();
    let mut feed = Some(QueueFeed {
        runtime: runtime.clone(),
        queue: queue.clone(),
        // The take-over replaces this placeholder.
        position: 0,
        records: to_worker,
        committed: from_worker,
        stop: stop_subscriber.clone(),
    });
    let mut subscriber = JoinSet::new();
    // `hold` returns `Ok` once another process has the lock.
    let mut held = pin!(lock.hold());
    let result = loop {
        tokio::select! {
            biased;
            () = shutdown.requested.cancelled() => break Ok(()),
            lost = &mut held => break lost.inspect(|()| warn!("another process has taken the queue")),
            event = workers.next_event() => match event {
                Ok(WorkerEvent::TakenOver { position, started, .. }) => {
                    // A second take-over ends the term, because the delivered messages were numbered from
                    // the position of the first.
                    let Some(feed) = feed.take() else { break Ok(()) };
                    subscriber.spawn(run_subscriber(QueueFeed { position, ..feed }).in_current_span());
                    // The worker waits for this before it reads.
                    let _ = started.send(());
                }
                // A queue has no periodic work here, and only a Kafka reader reports an offset gap.
                Ok(WorkerEvent::Tick | WorkerEvent::Gap) => {}
                Err(stop) => break Err(stop),
            },
            // A subscriber that ends with `Ok` has met an unreadable message. The term goes on, and stays unready.
            Some(Ok(Err(stop))) = subscriber.join_next() => break Err(stop),
        }
    };
    // The worker ends first, so that the subscriber acknowledges its last commit.
    let stopped = workers.stop_all();
    let finish = async move {
        let is_clean = stopped.await;
        stop_subscriber.cancel();
        let _ = timeout(DISCONNECT_TIMEOUT, subscriber.join_next()).await;
        subscriber.shutdown().await;
        is_clean
    };
    // Clean means that the worker ended within its grace. A second signal ends the wait, with `None`.
    let is_clean = shutdown.until_forced(finish).await.unwrap_or(false);
    runtime.retain_partitions(|_| false);
    runtime.status.clear_failure(Component::Queue);
    if result.is_ok() && !is_clean && shutdown.requested.is_cancelled() {
        return Err(stop!(
            Exit::Grace,
            "the handler or PostgreSQL did not return in time, so messages go back to the queue; \
             the next `walpost consume` applies them"
        ));
    }
    result
}
