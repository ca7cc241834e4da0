//! The loop of a queue's consumer: it waits for the lock, and then runs an owner and a reader.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::mpsc::unbounded_channel,
    task::JoinSet,
    time::{interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, warn};

use super::{PARTITION, Reading, lock::QueueLock, read};
use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::{Consumer, QueueSettings},
        status::{Component, ConsumerStatus},
        store::pool::ConnectionPool,
        worker::{
            guard,
            partition::{News, Owner},
            reader::Feed,
        },
    },
    core::dead_letter::circuit_breaker::CircuitBreaker,
    os::shutdown::Shutdown,
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// How often the held events are compared with their limit.
const COUNT_EVERY: Duration = Duration::from_secs(5);

/// How long the last acknowledgement and the disconnect may take.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Between two terms, so that the server has released the lock of the first.
const PAUSE: Duration = Duration::from_secs(1);

pub struct Driver<'a> {
    pub consumer: &'a Arc<Consumer>,
    pub queue: &'a QueueSettings,
    pub info: &'a ConnInfo,
    pub status: &'a Arc<ConsumerStatus>,
    /// Events that may wait behind dead letters of their keys.
    pub max_held: u64,
    /// How long the owner may take to finish.
    pub stop_within: Duration,
}

/// The owner and the reader of one term. Dropping it aborts them.
#[derive(Default)]
struct Tasks {
    owner: JoinSet<()>,
    stop_owner: CancellationToken,
    reader: JoinSet<Result<(), Stop>>,
    stop_reader: CancellationToken,
}

impl Driver<'_> {
    /// Applies events until a signal or a fatal error.
    pub async fn run(&self, guard: &mut CircuitBreaker, shutdown: &Shutdown) -> Result<(), Stop> {
        let pool = Arc::new(ConnectionPool::new(self.info, self.consumer.clone()));
        loop {
            let mut lock = QueueLock::new(self.info, self.consumer, self.status);
            let Some(taken) = shutdown.until_requested(lock.take()).await else {
                return Ok(());
            };
            taken?;
            self.term(&mut lock, &pool, guard, shutdown).await?;
            drop(lock);
            shutdown.until_requested(sleep(PAUSE)).await;
        }
    }

    /// Reads the queue from one take-over until the position or the lock is lost.
    async fn term(
        &self,
        lock: &mut QueueLock<'_>,
        pool: &Arc<ConnectionPool>,
        guard: &mut CircuitBreaker,
        shutdown: &Shutdown,
    ) -> Result<(), Stop> {
        let (news, mut inbox) = unbounded_channel();
        let (records, inlet) = Feed::of_queue();
        let mut inlet = Some(inlet);
        let mut tasks = Tasks::default();
        let owner = Owner {
            partition: PARTITION,
            records,
            consumer: self.consumer.clone(),
            pool: pool.clone(),
            status: self.status.clone(),
            news,
            stop: tasks.stop_owner.clone(),
        };
        tasks.owner.spawn(owner.work().in_current_span());
        let (mut held, mut count) = (pin!(lock.hold()), interval(COUNT_EVERY));
        let result = loop {
            self.status.lock().turned = Some(Instant::now());
            let next = tokio::select! {
                biased;
                () = shutdown.requested.cancelled() => break Ok(()),
                lost = &mut held => break lost.inspect(|()| warn!("another process has taken the queue")),
                Some(news) = inbox.recv() => match news {
                    News::TakenOver { position, begins, .. } => {
                        // After a second take-over, the offsets of the messages in hand are void.
                        let Some(inlet) = inlet.take() else {
                            break Ok(());
                        };
                        let reading = Reading {
                            consumer: self.consumer.clone(),
                            queue: self.queue.clone(),
                            info: self.info.clone(),
                            status: self.status.clone(),
                            inlet,
                            position,
                            stop: tasks.stop_reader.clone(),
                        };
                        tasks.reader.spawn(read(reading).in_current_span());
                        let _ = begins.send(());
                        Ok(())
                    }
                    News::Settled(done) => guard::count(guard, &done),
                    News::Ends(stop) => Err(stop),
                    News::Refused(error) => unreachable!("a queue's feed returned {error}"),
                },
                Some(Ok(ended)) = tasks.reader.join_next() => ended,
                _ = count.tick() => guard::count_held(self.status, self.max_held),
            };
            if next.is_err() {
                break next;
            }
        };
        self.status.lock().turned = None;
        let is_finished = shutdown.until_forced(tasks.finish(self.stop_within)).await;
        self.status.keeps(|_| false);
        self.status.works(Component::Queue);
        result?;
        if is_finished != Some(true) && shutdown.requested.is_cancelled() {
            return Err(stop!(
                Exit::Grace,
                "the handler or PostgreSQL did not return in time, so messages go back to the queue; the next `walpost consume` applies them"
            ));
        }
        Ok(())
    }
}

impl Tasks {
    /// Ends the owner first, so that the reader acknowledges its last commit. Returns whether the
    /// owner ended by itself.
    async fn finish(mut self, within: Duration) -> bool {
        self.stop_owner.cancel();
        let is_finished = timeout(within, self.owner.join_next()).await.is_ok();
        self.owner.shutdown().await;
        self.stop_reader.cancel();
        let _ = timeout(LEAVE_TIMEOUT, self.reader.join_next()).await;
        self.reader.shutdown().await;
        is_finished
    }
}
