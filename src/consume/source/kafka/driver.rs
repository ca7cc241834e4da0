//! The loop of a member of the group. Each partition has an owner, and the loop never waits for one of them: the group would
//! take this process for dead.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rdkafka::{
    Message as _, Offset, TopicPartitionList,
    consumer::{CommitMode, Consumer as _},
    error::KafkaError,
    types::RDKafkaErrorCode as Code,
};
use tokio::{
    sync::mpsc::{Receiver, UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::{JoinHandle, JoinSet, block_in_place},
    time::{Instant, interval, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, debug, info, warn};

use super::{
    member::{self, GroupMember, Rebalance},
    monitor::TopicMonitor,
    reader::{KafkaReader, broken, is_final, is_gap},
};
use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::Consumer,
        status::{Component, ConsumerStatus},
        store::pool::ConnectionPool,
        worker::{
            guard,
            partition::{News, Owner},
            reader::Feed,
        },
    },
    core::dead_letter::circuit_breaker::CircuitBreaker,
    kafka::{Bootstrap, Factory},
    os::shutdown::Shutdown,
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// The group's offsets in Kafka follow this often. Only tools that show the lag read them.
const COPY_EVERY: Duration = Duration::from_secs(5);

/// How long Kafka may take to read from another offset.
const SEEK_TIMEOUT: Duration = Duration::from_secs(10);

/// A join that takes longer is reported.
const LONG_JOIN: Duration = Duration::from_secs(10);

/// How long it may take to leave the group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Driver<'a> {
    pub consumer: Arc<Consumer>,
    pub info: ConnInfo,
    pub kafka: Factory,
    pub status: Arc<ConsumerStatus>,
    /// It goes on counting when the Kafka client is renewed.
    pub guard: &'a mut CircuitBreaker,
    /// Events that may wait behind dead letters of their keys.
    pub max_held: u64,
    pub not_ready_after: Duration,
    /// How long owners may take to finish when the group wants a partition back, and when the process ends.
    pub revoke_within: Duration,
    pub stop_within: Duration,
}

/// Why a run ended well.
#[derive(Debug)]
pub enum Ended {
    Signal,
    /// To go on with a client that has these settings.
    Outdated(Box<Factory>),
}

/// The owner of a partition. It ends with this.
struct Hand {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

impl Drop for Hand {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What a run has in hand.
struct Run<'a> {
    driver: Driver<'a>,
    member: Arc<GroupMember>,
    pool: Arc<ConnectionPool>,
    hands: BTreeMap<i32, Hand>,
    news: UnboundedSender<News>,
    /// Partitions whose owners finish, to be given back then.
    revoking: JoinSet<Vec<i32>>,
    /// Comparisons with the topic. One that returns ends the run.
    comparing: JoinSet<Stop>,
    /// Since when the member waits for an assignment: from its start, and after each revocation.
    joining_since: Option<Instant>,
}

impl Driver<'_> {
    /// Until told to stop, or until it cannot go on.
    /// `renewed`: settings for another client, once files that this one has read have changed.
    pub async fn run(
        self,
        shutdown: &Shutdown,
        renewed: &mut Receiver<Factory>,
    ) -> Result<Ended, Stop> {
        let (changes, mut changed) = unbounded_channel();
        let (news, mut inbox) = unbounded_channel();
        let member = member::join(
            &self.kafka,
            &self.consumer.topic,
            changes,
            self.status.clone(),
        );
        let member =
            member.map_err(|error| stop!(Exit::Usage, "cannot make a Kafka client: {error}"))?;
        let mut run = Run {
            pool: Arc::new(ConnectionPool::new(&self.info, self.consumer.clone())),
            driver: self,
            member: member.clone(),
            hands: BTreeMap::new(),
            news,
            revoking: JoinSet::new(),
            comparing: JoinSet::new(),
            joining_since: Some(Instant::now()),
        };
        let mut bootstrap = Bootstrap::new(&run.driver.kafka.settings);
        let mut copy = interval(COPY_EVERY);
        run.compares(false);
        let result = loop {
            run.driver.status.lock().turned = Some(Instant::now().into_std());
            let next = tokio::select! {
                biased;
                () = shutdown.requested.cancelled() => break Ok(Ended::Signal),
                Some(change) = changed.recv() => run.changes(change),
                Some(settings) = renewed.recv() => {
                    info!("the files of Kafka's client have changed: joining the group again");
                    break Ok(Ended::Outdated(Box::new(settings)));
                }
                Some(Ok(partitions)) = run.revoking.join_next() => run.gives_back(&partitions),
                Some(news) = inbox.recv() => run.hears(news),
                _ = copy.tick() => {
                    copy_positions(&member, &run.driver.consumer, &run.driver.status, CommitMode::Async);
                    bootstrap.tend(member.client(), Instant::now().into_std());
                    run.watches_join();
                    guard::count_held(&run.driver.status, run.driver.max_held)
                }
                Some(Ok(stop)) = run.comparing.join_next() => Err(stop),
                message = member.recv() => match message {
                    Ok(message) => Err(stop!(
                        Exit::Error,
                        "the Kafka client returned a record of partition {} out of its turn: start again",
                        message.partition()
                    )),
                    Err(error) => run.fails(&error),
                },
            };
            if let Err(stop) = next {
                break Err(stop);
            }
        };
        run.driver.status.lock().turned = None;
        // Whoever drops the last one waits until the group is left.
        drop(member);
        let ended = run.end(shutdown, &mut inbox).await;
        match result {
            Ok(Ended::Signal) => ended.map(|()| Ended::Signal),
            result => result,
        }
    }
}

impl Run<'_> {
    fn changes(&mut self, change: Rebalance) -> Result<(), Stop> {
        match change {
            Rebalance::Assign(partitions) => {
                self.joining_since = None;
                self.driver.status.joins();
                self.driver.status.lock().rebalances += 1;
                for partition in &partitions {
                    self.begin(*partition)?;
                }
                // The group is answered at once, and not when the database has answered. Each partition is read as soon as it is
                // taken over, and from elsewhere.
                let list = self.list(&partitions, Offset::Offset(0))?;
                let paused = self.member.pause(&list);
                let assigned = paused.and_then(|()| self.member.incremental_assign(&list));
                assigned.map_err(|error| broken(&error))
            }
            Rebalance::Revoke(partitions) => {
                self.revoke(partitions);
                Ok(())
            }
        }
    }

    fn begin(&mut self, partition: i32) -> Result<(), Stop> {
        let consumer = self.driver.consumer.clone();
        let records = KafkaReader::new(&self.member, consumer.clone(), partition);
        let stop = CancellationToken::new();
        let owner = Owner {
            partition,
            records: records
                .map(Feed::Topic)
                .ok_or_else(|| broken(&KafkaError::Subscription(consumer.topic.clone())))?,
            consumer,
            pool: self.pool.clone(),
            status: self.driver.status.clone(),
            news: self.news.clone(),
            stop: stop.clone(),
        };
        let task = tokio::spawn(owner.work().in_current_span());
        self.hands.insert(partition, Hand { task, stop });
        Ok(())
    }

    fn list(&self, partitions: &[i32], offset: Offset) -> Result<TopicPartitionList, Stop> {
        let mut list = TopicPartitionList::new();
        for partition in partitions {
            let added = list.add_partition_offset(&self.driver.consumer.topic, *partition, offset);
            added.map_err(|error| broken(&error))?;
        }
        Ok(list)
    }

    /// From this offset on. What the client has read ahead is dropped. `false`: it cannot yet.
    fn read(&self, partition: i32, position: i64) -> Result<bool, Stop> {
        let (topic, offset) = (&self.driver.consumer.topic, Offset::Offset(position));
        let sought = block_in_place(|| self.member.seek(topic, partition, offset, SEEK_TIMEOUT));
        if let Err(error) = sought {
            debug!(partition, %error, "the partition cannot be read yet");
            return Ok(false);
        }
        let resumed = self.member.resume(&self.list(&[partition], offset)?);
        resumed.map(|()| true).map_err(|error| broken(&error))
    }

    /// Owners finish the transaction that is open, or it is given up.
    fn revoke(&mut self, partitions: Vec<i32>) {
        let hands = partitions
            .iter()
            .filter_map(|partition| self.hands.remove(partition));
        let hands: Vec<_> = hands.collect();
        for hand in &hands {
            hand.stop.cancel();
        }
        let within = self.driver.revoke_within;
        self.revoking.spawn(async move {
            finish(hands, within).await;
            partitions
        });
    }

    fn gives_back(&mut self, partitions: &[i32]) -> Result<(), Stop> {
        self.driver.status.keeps(|one| !partitions.contains(one));
        if self.joining_since.is_none() {
            self.joining_since = Some(Instant::now());
            // What failed before this join does not explain it.
            self.driver.status.lock().kafka_error = None;
            self.member.context().forget_failure();
        }
        self.member
            .incremental_unassign(&self.list(partitions, Offset::Invalid)?)
            .map_err(|error| broken(&error))
    }

    fn hears(&mut self, news: News) -> Result<(), Stop> {
        match news {
            News::TakenOver {
                partition,
                position,
                begins,
            } => {
                // It may have been revoked since.
                if self.hands.contains_key(&partition) && self.read(partition, position)? {
                    let _ = begins.send(());
                }
                Ok(())
            }
            News::Refused(error) => self.fails(&error),
            News::Settled(done) => guard::count(self.driver.guard, &done),
            News::Ends(stop) => Err(stop),
        }
    }

    fn fails(&mut self, error: &KafkaError) -> Result<(), Stop> {
        if is_final(error) {
            return Err(broken(error));
        }
        if is_gap(error) {
            self.compares(true);
            return Ok(());
        }
        // The client's context has recorded it for `/ready`, with the cause.
        let code = error.rdkafka_error_code();
        if matches!(code, Some(Code::BrokerTransportFailure | Code::Resolve)) {
            debug!(%error, "the client library goes on by itself");
            return Ok(());
        }
        let (name, topic) = (&self.driver.consumer.name, &self.driver.consumer.topic);
        let denied = |what| {
            format!(
                "Kafka denies this login the right Read on {what}; `walpost check` prints the command that grants it"
            )
        };
        let why = match code {
            Some(Code::GroupAuthorizationFailed) => denied(format!("group {name}")),
            Some(Code::TopicAuthorizationFailed) => denied(format!("topic {topic}")),
            Some(Code::AllBrokersDown) => self.with_last_failure("no Kafka broker answers"),
            Some(Code::Authentication) => self.with_last_failure("Kafka refuses the login"),
            Some(code) => format!("Kafka reports {code}"),
            None => error.to_string(),
        };
        let status = &self.driver.status;
        if status.kafka_reports(&why) {
            warn!("{why}; trying again");
        }
        // The client reports most errors once, so the cause is kept until the group is joined.
        let is_joining = self.joining_since.is_some();
        if is_joining && code != Some(Code::AllBrokersDown) {
            status.fails(Component::Group, format!("cannot join group {name}: {why}"));
        } else {
            status.fails(Component::Kafka, why);
        }
        Ok(())
    }

    fn with_last_failure(&self, text: &str) -> String {
        match self.member.context().last_failure() {
            Some(failure) => format!("{text}: {failure}"),
            None => text.to_owned(),
        }
    }

    /// Reports a join that takes long without an error.
    fn watches_join(&mut self) {
        let (status, name) = (&self.driver.status, &self.driver.consumer.name);
        if status.lock().silence.is_some() {
            // The group is not to blame for this time.
            self.joining_since = self.joining_since.map(|_| Instant::now());
            self.member.context().forget_failure();
            return;
        }
        let is_long = |since: Instant| since.elapsed() >= LONG_JOIN;
        if !self.joining_since.is_some_and(is_long) || status.is_failing(Component::Group) {
            return;
        }
        let mut why = format!(
            "waiting for partitions from the group: {name} waits up to session.timeout.ms for a member that was killed, \
             or its coordinator does not answer"
        );
        let reported = status.lock().kafka_error.clone();
        if let Some(error) = reported.or_else(|| self.member.context().last_failure()) {
            why = format!("{why} (last error: {error})");
        }
        warn!("{why}");
        status.fails(Component::Group, why);
    }

    /// Whether the topic still has what comes next. `is_refused`: Kafka has said that it doesn't, and no longer reads a partition.
    /// Otherwise it is compared regularly.
    fn compares(&mut self, is_refused: bool) {
        let driver = &self.driver;
        let comparison = TopicMonitor {
            info: driver.info.clone(),
            kafka: driver.kafka.clone(),
            consumer: driver.consumer.clone(),
            status: driver.status.clone(),
            member: Arc::downgrade(&self.member),
            not_ready_after: driver.not_ready_after,
            is_refused,
        };
        self.comparing.spawn(comparison.work().in_current_span());
    }

    /// Finishes what is in hand, and leaves the group.
    async fn end(
        mut self,
        shutdown: &Shutdown,
        inbox: &mut UnboundedReceiver<News>,
    ) -> Result<(), Stop> {
        let hands: Vec<_> = std::mem::take(&mut self.hands).into_values().collect();
        for hand in &hands {
            hand.stop.cancel();
        }
        let finishing = async {
            let is_finished = finish(hands, self.driver.stop_within).await;
            while let Some(Ok(partitions)) = self.revoking.join_next().await {
                let _ = self.gives_back(&partitions);
            }
            is_finished
        };
        let is_finished = shutdown.until_forced(finishing).await.unwrap_or(false);
        self.revoking.abort_all();
        // The next client may have other credentials.
        self.comparing.shutdown().await;
        self.driver.status.works(Component::Comparison);
        inbox.close();
        let (member, consumer, status) = (self.member, self.driver.consumer, self.driver.status);
        // Where no broker answers it takes long, and the session ends by itself.
        let leaving = tokio::task::spawn_blocking(move || {
            copy_positions(&member, &consumer, &status, CommitMode::Sync);
            status.keeps(|_| false);
            member::leave(member);
        });
        let _ = timeout(LEAVE_TIMEOUT, leaving).await;
        match is_finished {
            true => Ok(()),
            false => Err(stop!(
                Exit::Grace,
                "the handler or PostgreSQL did not return in time, so a transaction was given up; the next `walpost consume` applies its events"
            )),
        }
    }
}

fn copy_positions(
    member: &GroupMember,
    consumer: &Consumer,
    status: &ConsumerStatus,
    mode: CommitMode,
) {
    let mut list = TopicPartitionList::new();
    for (partition, seen) in &status.lock().partitions {
        let offset = Offset::Offset(seen.position);
        let _ = list.add_partition_offset(&consumer.topic, *partition, offset);
    }
    if list.count() > 0
        && let Err(error) = member.commit(&list, mode)
    {
        debug!(%error, "the group's offsets were not written");
    }
}

/// Whether all owners ended by themselves.
async fn finish(hands: Vec<Hand>, within: Duration) -> bool {
    let deadline = Instant::now() + within;
    let mut is_finished = true;
    for mut hand in hands {
        if tokio::time::timeout_at(deadline, &mut hand.task)
            .await
            .is_err()
        {
            hand.task.abort();
            let _ = (&mut hand.task).await;
            is_finished = false;
        }
    }
    is_finished
}
