//! The event loop of one member of a Kafka consumer group. It never waits for a worker or the database,
//! because the group would take the member for dead.
//!
//! | event | action |
//! |---|---|
//! | The group assigns a partition | Start its worker, and accept the partition paused |
//! | The worker has read its position from the database | Seek there, and resume the partition |
//! | The group revokes it | Stop the worker, and give the partition back once that has ended |
//! | Kafka no longer has a worker's next offset (a *gap*) | Start a monitor, which finds the cause and stops the consumer |
//! | A tick | Copy the positions to the group's offsets, for tools that show the lag |
//!
//! Records do not pass through here: each worker reads its partition's own queue in the client.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use rdkafka::{
    Message as _, Offset, TopicPartitionList,
    consumer::Consumer as _,
    error::{KafkaError, KafkaResult},
};
use tokio::{
    sync::mpsc::{Receiver, UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::{JoinSet, block_in_place, spawn_blocking},
    time::timeout,
};
use tracing::{Instrument as _, debug, info};

use super::{
    KAFKA_TIMEOUT,
    commits::{OffsetCommits, commit_now},
    errors::{KafkaErrorReporter, classify_kafka_error, fatal},
    member::{self, GroupMember, Rebalance},
    monitor::{MonitorMode, TopicMonitor},
    reader::KafkaReader,
};
use crate::{
    base::error::{Exit, Stop},
    consume::{
        source::DISCONNECT_TIMEOUT,
        status::Component,
        worker::{WorkerEvent, WorkerSet, reader::ReadError, runtime::ConsumerRuntime},
    },
    kafka::{Bootstrap, Factory},
    os::shutdown::Shutdown,
    stop,
};

/// librdkafka's default of `session.timeout.ms`.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

/// How long a member that stops waits for a rebalance. The others notice one at their heartbeats, every three seconds.
const REBALANCE_PATIENCE: Duration = Duration::from_millis(3500);

/// The limit for that wait together with the last commit, which a silent broker does not answer.
const UNSUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(4);

pub struct KafkaDriver<'a> {
    runtime: &'a Arc<ConsumerRuntime>,
    /// Makes clients with the member's settings, for the monitors.
    kafka: Factory,
    member: &'a Arc<GroupMember>,
    workers: WorkerSet,
    /// Each task waits for the workers of some revoked partitions, and returns those partitions.
    revoking: JoinSet<Vec<i32>>,
    /// Tasks that compare the positions with the topic. One that returns stops the consumer.
    monitors: JoinSet<Stop>,
    reporter: KafkaErrorReporter<'a>,
}

impl KafkaDriver<'_> {
    /// Joins the group, applies events, and leaves it. Returns `None` after a signal, or the settings
    /// for the next client if `renewed` has delivered some.
    pub async fn run(
        runtime: &Arc<ConsumerRuntime>,
        kafka: Factory,
        shutdown: &Shutdown,
        renewed: &mut Receiver<Factory>,
    ) -> Result<Option<Factory>, Stop> {
        let (sender, mut rebalances) = unbounded_channel();
        let member = member::join(&kafka, runtime, sender)
            .map_err(|error| stop!(Exit::Usage, "cannot make a Kafka client: {error}"))?;
        let mut driver = KafkaDriver {
            runtime,
            kafka,
            member: &member,
            workers: WorkerSet::new(runtime.clone()),
            revoking: JoinSet::new(),
            monitors: JoinSet::new(),
            reporter: KafkaErrorReporter::new(runtime, member.context()),
        };
        let result = driver.serve(shutdown, &mut rebalances, renewed).await;
        let is_clean = driver.stop_tasks(shutdown).await;
        let runtime = runtime.clone();
        let deadline = Instant::now() + REBALANCE_PATIENCE;
        let unsubscribe = spawn_blocking(move || {
            commit_now(&member, &runtime);
            // This drops the positions from memory, so it follows their commit to the group.
            runtime.retain_partitions(|_| false);
            member::unsubscribe(&member, deadline);
            member
        });
        if let Ok(Ok(member)) = timeout(UNSUBSCRIBE_TIMEOUT, unsubscribe).await {
            let close = spawn_blocking(move || member::close(member));
            let _ = timeout(DISCONNECT_TIMEOUT, close).await;
        }
        match result {
            // Only a shutdown reports an aborted worker. A new client's workers simply apply its events again.
            Ok(None) if !is_clean => Err(stop!(
                Exit::Grace,
                "the handler or PostgreSQL did not return in time, so a transaction was given up; \
                 the next `walpost consume` applies its events"
            )),
            result => result,
        }
    }

    async fn serve(
        &mut self,
        shutdown: &Shutdown,
        rebalances: &mut UnboundedReceiver<Rebalance>,
        renewed: &mut Receiver<Factory>,
    ) -> Result<Option<Factory>, Stop> {
        let member = self.member;
        let (errors, mut reader_errors) = unbounded_channel();
        let mut bootstrap = Bootstrap::new(&self.kafka);
        let mut commits = OffsetCommits::default();
        self.start_monitor(MonitorMode::Periodic);
        loop {
            tokio::select! {
                biased;
                () = shutdown.requested.cancelled() => return Ok(None),
                Some(rebalance) = rebalances.recv() => match rebalance {
                    Rebalance::Assign(partitions) => self.assign(&partitions, &errors).map_err(fatal)?,
                    Rebalance::Revoke(partitions) => self.revoke(partitions),
                },
                Some(settings) = renewed.recv() => {
                    info!("the files of Kafka's client have changed: joining the group again");
                    return Ok(Some(settings));
                }
                Some(Ok(partitions)) = self.revoking.join_next() => self.unassign(&partitions).map_err(fatal)?,
                Some(error) = reader_errors.recv() => self.reporter.report(&error),
                event = self.workers.next_event() => match event? {
                    WorkerEvent::TakenOver { partition, position, started } => {
                        // The partition may have been revoked since. If `started` is dropped, the worker asks again.
                        if self.workers.contains(partition) && self.resume_at(partition, position).map_err(fatal)? {
                            let _ = started.send(());
                        }
                    }
                    WorkerEvent::Gap => self.start_monitor(MonitorMode::ExplainGap),
                    WorkerEvent::Tick => {
                        commits.commit_if_due(member, self.runtime);
                        // A client that has lost all its brokers gets the configured and the last known addresses.
                        bootstrap.tend(member.client(), Instant::now());
                        self.reporter.report_slow_join();
                    }
                },
                Some(Ok(stop)) = self.monitors.join_next() => return Err(stop),
                // Polling the common queue runs the client's callbacks. A record here has bypassed its
                // worker, so reading on would skip it.
                message = member.recv() => match message {
                    Ok(message) => return Err(stop!(
                        Exit::Error,
                        "the Kafka client returned a record of partition {} out of its turn: start again",
                        message.partition()
                    )),
                    Err(error) => match classify_kafka_error(&error, || format!("topic {}", self.runtime.consumer.topic)) {
                        ReadError::Transient => self.reporter.report(&error),
                        ReadError::OutOfRange | ReadError::NewTopic => self.start_monitor(MonitorMode::ExplainGap),
                        ReadError::Fatal(stop) => return Err(stop),
                        ReadError::Unreadable { place, cause } => return Err(stop!(Exit::Error, "cannot read {place}: {cause}")),
                    },
                },
            }
        }
    }

    /// Starts a worker for each partition. The readers send their transient errors to `errors`.
    fn assign(
        &mut self,
        partitions: &[i32],
        errors: &UnboundedSender<KafkaError>,
    ) -> KafkaResult<()> {
        self.reporter.end_join();
        for &partition in partitions {
            // The reader splits off the partition's queue, which must happen before the assignment.
            let reader = KafkaReader::new(self.member, self.runtime, partition, errors)?;
            self.workers.start(partition, reader);
        }
        // The offset is a placeholder until the worker has the real one.
        let list = self.list(partitions, Offset::Offset(0))?;
        self.member.pause(&list)?;
        self.member.incremental_assign(&list)
    }

    /// Drops what the client has read ahead, and reads from `position` on. `false`: it cannot seek yet.
    fn resume_at(&self, partition: i32, position: i64) -> KafkaResult<bool> {
        let topic = &self.runtime.consumer.topic;
        let offset = Offset::Offset(position);
        let sought = block_in_place(|| self.member.seek(topic, partition, offset, KAFKA_TIMEOUT));
        if let Err(error) = sought {
            debug!(partition, %error, "the partition cannot be read yet");
            return Ok(false);
        }
        self.member.resume(&self.list(&[partition], offset)?)?;
        Ok(true)
    }

    /// Stops the workers, and aborts those whose transactions take more than a third of the session timeout.
    fn revoke(&mut self, partitions: Vec<i32>) {
        let session = self.kafka.settings.get("session.timeout.ms");
        let session = session.and_then(|ms| ms.parse().ok());
        let session = session.map_or(SESSION_TIMEOUT, Duration::from_millis);
        let stopped = self.workers.stop(&partitions, session / 3);
        self.revoking.spawn(async move {
            stopped.await;
            partitions
        });
    }

    /// Completes a revocation after its workers have ended. The member then waits for its next assignment.
    fn unassign(&mut self, revoked: &[i32]) -> KafkaResult<()> {
        self.runtime.retain_partitions(|it| !revoked.contains(it));
        self.reporter.begin_join();
        let list = self.list(revoked, Offset::Invalid)?;
        self.member.incremental_unassign(&list)
    }

    fn list(&self, partitions: &[i32], offset: Offset) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for partition in partitions {
            list.add_partition_offset(&self.runtime.consumer.topic, *partition, offset)?;
        }
        Ok(list)
    }

    fn start_monitor(&mut self, mode: MonitorMode) {
        let monitor = TopicMonitor {
            runtime: self.runtime.clone(),
            kafka: self.kafka.clone(),
            member: Arc::downgrade(self.member),
            mode,
        };
        self.monitors.spawn(monitor.run().in_current_span());
    }

    /// Returns whether all workers finished their transactions in time.
    async fn stop_tasks(mut self, shutdown: &Shutdown) -> bool {
        let stopped = self.workers.stop_all();
        let finish = async {
            let is_clean = stopped.await;
            while let Some(Ok(partitions)) = self.revoking.join_next().await {
                let _ = self.unassign(&partitions);
            }
            is_clean
        };
        // A second signal ends this wait, with `None`.
        let is_clean = shutdown.until_forced(finish).await.unwrap_or(false);
        self.revoking.abort_all();
        // The next client may have other credentials, so the monitors and their failure end with this one.
        self.monitors.shutdown().await;
        self.runtime.status.clear_failure(Component::Comparison);
        is_clean
    }
}
