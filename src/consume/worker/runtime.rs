//! The state that tasks share. [`ProcessResources`] exists once in a process, and [`SectionConnections`] once for each
//! `[[consumer]]`. [`ConsumerRuntime`] exists once for each topic or queue, and its driver, its workers and its
//! background tasks all hold it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use tokio_postgres::Client;

use super::{budget::ReadBudget, guard::DeadLetterGuard};
use crate::{
    base::error::Failure,
    config::Config,
    consume::{
        consumer::Consumer,
        handler::Handler,
        status::ConsumerStatus,
        store::{
            connect,
            maintenance::MaintenanceConnection,
            poll::{IdlePoll, PolledTopic},
            pool::{ConnectionPool, SharedPool},
        },
    },
    kafka::TopicClient,
    os::shutdown::Vital,
    postgres::client::conninfo::ConnInfo,
};

/// What all consumers and partitions of the process have in common.
pub struct ProcessResources {
    pub config: Config,
    pub database: ConnInfo,
    /// Bounds the memory of all unsettled records.
    pub read_budget: ReadBudget,
    /// With RabbitMQ nothing asks it, so it never connects.
    pub topic_client: TopicClient,
}

/// What the topics of a `[[consumer]]` share, so that its connections do not grow with their number.
pub struct SectionConnections {
    pool: Arc<SharedPool>,
    poll: IdlePoll,
    pub maintenance: MaintenanceConnection,
    /// Lets one topic at a time clean up, so that other statements wait behind one batch at most.
    pub cleanup_turn: tokio::sync::Mutex<()>,
}

impl SectionConnections {
    /// `template` has the settings that the topics share.
    pub fn new(database: &ConnInfo, template: Consumer) -> Self {
        let pool = Arc::new(SharedPool::new(database, template.workers));
        SectionConnections {
            poll: IdlePoll::new(ConnectionPool::new(&pool, Arc::new(template))),
            maintenance: MaintenanceConnection::new(database.clone(), pool.clone()),
            cleanup_turn: Default::default(),
            pool,
        }
    }

    /// Polls for the idle partitions, and closes idle connections. It never returns.
    pub async fn run(self: Arc<Self>) {
        // If this task panics, the process ends.
        let _vital = Vital;
        tokio::join!(self.poll.run(), self.pool.maintain());
    }
}

pub struct ConsumerRuntime {
    pub section: Arc<SectionConnections>,
    pub pool: ConnectionPool,
    pub poll: PolledTopic,
    pub process: Arc<ProcessResources>,
    pub consumer: Arc<Consumer>,
    pub handler: Handler,
    pub status: Arc<ConsumerStatus>,
    /// Stops the consumer if too many events fail or are held.
    pub guard: DeadLetterGuard,
    /// The id of the Kafka topic that the positions were compared with at the start, if the brokers report one.
    pub topic_id: OnceLock<String>,
    partitions: Mutex<BTreeMap<i32, OwnedPartition>>,
}

#[derive(Clone, Copy)]
pub struct OwnedPartition {
    /// The first offset that is not settled.
    pub position: i64,
    /// Its worker has no unsettled record in memory.
    pub is_idle: bool,
}

impl ConsumerRuntime {
    pub fn new(
        process: Arc<ProcessResources>,
        section: Arc<SectionConnections>,
        consumer: Consumer,
        handler: Handler,
    ) -> Self {
        let consumer = Arc::new(consumer);
        let pool = ConnectionPool::new(&section.pool, consumer.clone());
        ConsumerRuntime {
            poll: section.poll.add_topic(&pool),
            pool,
            section,
            status: Arc::new(ConsumerStatus::new(consumer.queue.is_some())),
            guard: DeadLetterGuard::new(&process.config),
            process,
            consumer,
            handler,
            topic_id: OnceLock::new(),
            partitions: Mutex::default(),
        }
    }

    pub fn config(&self) -> &Config {
        &self.process.config
    }

    /// Opens a connection for a moment, for statements that must wait for no transaction and no clean-up.
    pub async fn connect(&self) -> Result<Client, Failure> {
        connect(&self.process.database, &self.consumer).await
    }

    pub async fn maintenance_client(&self) -> Result<Arc<Client>, Failure> {
        let client = self.section.maintenance.client(&self.consumer).await;
        self.status.set_disconnected(client.is_err());
        client
    }

    /// Returns the partitions that this process has taken over and not yet released.
    pub fn partitions(&self) -> BTreeMap<i32, OwnedPartition> {
        self.lock().clone()
    }

    /// Records that this process owns the partition at `position`, also in the status. `unsettled_end` is the offset
    /// after the last record in memory, or `None` if the worker is idle.
    pub fn set_position(&self, partition: i32, position: i64, unsettled_end: Option<i64>) {
        let is_idle = unsettled_end.is_none();
        let owned = OwnedPartition { position, is_idle };
        self.lock().insert(partition, owned);
        self.status.set_position(partition, position, unsettled_end);
    }

    /// Forgets all other partitions, with their lag and failures in the status.
    pub fn retain_partitions(&self, is_kept: impl Fn(&i32) -> bool) {
        self.lock().retain(|partition, _| is_kept(partition));
        self.status.retain_partitions(is_kept);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<i32, OwnedPartition>> {
        (self.partitions.lock()).unwrap_or_else(PoisonError::into_inner)
    }
}
