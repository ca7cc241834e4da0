//! Publishes one replication slot to one broker. This folder has the I/O around the state machine in
//! `core/`, and reaches the broker only through [`SinkIo`].
//!
//! - [`Pipeline`] builds the parts from the configuration and runs them.
//! - `publisher` takes the slot over, starts a stream, and starts another when that one fails.
//! - `driver` is the event loop of one stream: it connects the engine to PostgreSQL and the sink.
//! - `source` has what the driver reads rows from: the stream, or a table during a backfill.
//! - `observer` turns the engine's state into status, metrics and log lines.
//! - `cleanup`, `delayed`, `later_check`, `primaries`, `sent` and `smart_shutdown` are background tasks.
//!
//! `tools::replay` runs the driver too, over rows that an operator selected and without the slot.

pub mod cleanup;
mod delayed;
pub mod driver;
mod later_check;
mod observer;
mod primaries;
mod publisher;
mod sent;
mod smart_shutdown;
pub mod source;

use std::sync::Arc;

use tokio::task::JoinSet;
use tracing::info;

pub use self::publisher::OnFatal;
use self::{
    cleanup::Cleanup,
    driver::Driver,
    later_check::LaterChecks,
    primaries::PrimaryWatch,
    publisher::{Publisher, SlotKeeper},
    sent::Marking,
    source::time_limit::TimeLimit,
};
use crate::{
    config::{Config, Delayed, mappings},
    core::record::mapping::Mapping,
    dead_letters::{operator, operator_session::OperatorSession, writer::DeadLetterWriter},
    observe::{metrics::Metrics, snapshot::State, wal},
    os::{env::Env, shutdown::Shutdown},
    postgres::{
        client::conninfo::ConnInfo,
        slot::{
            facts::Names,
            monitor::{Monitor, Refresh},
        },
    },
    sink::{SinkIo, with_sink},
};

/// A pipeline whose configuration is valid, and that has not connected to any server yet.
pub struct Pipeline {
    config: Arc<Config>,
    info: ConnInfo,
    mappings: Vec<Arc<Mapping>>,
    /// The second connection to PostgreSQL, which checks the slot and its publication.
    monitor: Monitor,
    handle: PipelineHandle,
}

/// What the HTTP server needs to report on a pipeline and to manage its dead letters.
#[derive(Clone)]
pub struct PipelineHandle {
    pub names: Arc<Names>,
    pub state: Arc<State>,
    pub metrics: Arc<Metrics>,
    /// Asks the monitor to read the slot's state again.
    pub refresh: Refresh,
    /// Lists, replays and ignores dead letters.
    pub operator: Arc<OperatorSession>,
}

impl Pipeline {
    pub fn new(config: Arc<Config>, env: &Env) -> anyhow::Result<Self> {
        let names = Names::of(&config)?;
        let info = ConnInfo::resolve(&config.postgres, env)?;
        with_sink!(config, Io => Io::validate(&config))?;
        let mappings = mappings(&config)?;
        let state = Arc::new(State::default());
        let on_facts = wal::seen(state.clone(), names.slot.clone(), &config);
        let (monitor, refresh) = Monitor::spawn(info.clone(), names.clone(), on_facts);
        let holding = operator::holding(&config);
        let operator = OperatorSession::new(info.clone(), names.slot.clone(), holding);
        let handle = PipelineHandle {
            names: Arc::new(names),
            state,
            metrics: Arc::new(Metrics::new()),
            refresh,
            operator: Arc::new(operator),
        };
        Ok(Pipeline {
            config,
            info,
            mappings,
            monitor,
            handle,
        })
    }

    pub fn handle(&self) -> PipelineHandle {
        self.handle.clone()
    }

    /// Publishes until a signal or a fatal error.
    pub async fn run(self, shutdown: &Shutdown, on_fatal: OnFatal) -> anyhow::Result<()> {
        with_sink!(self.config, Io => self.publish::<Io>(shutdown, on_fatal).await)
    }

    async fn publish<Io: SinkIo>(
        self,
        shutdown: &Shutdown,
        on_fatal: OnFatal,
    ) -> anyhow::Result<()> {
        self.log_start(Io::address(&self.config));
        let PipelineHandle {
            names,
            state,
            metrics,
            ..
        } = self.handle();
        let driver = Driver::<Io>::new(
            self.config.clone(),
            state.clone(),
            metrics.clone(),
            self.mappings.clone(),
            DeadLetterWriter::of(&self.config, &self.info),
        )?;
        let mut background = self.spawn_background();
        let primaries = PrimaryWatch::new(self.info.clone(), names.slot.clone(), state.clone());
        let primaries = Arc::new(primaries);
        background.spawn(primaries.clone().run());
        let mappings = self.mappings.clone();
        let slot = SlotKeeper::new(self.info, names, mappings, state, self.monitor, primaries);
        let mut publisher = Publisher::new(
            self.config,
            self.mappings,
            slot,
            driver,
            metrics,
            shutdown.clone(),
            on_fatal,
        );
        let result = publisher.run().await;
        drop(background);
        publisher.finish().await;
        Ok(result?)
    }

    fn log_start(&self, brokers: &str) {
        let hosts: Vec<_> = self.info.hosts.iter().map(ToString::to_string).collect();
        info!(
            version = env!("CARGO_PKG_VERSION"),
            slot = self.handle.names.slot,
            postgres = hosts.join(","),
            sslmode = %self.info.tls.mode,
            brokers,
            "walpost starts"
        );
    }

    /// Starts the tasks that run beside the publisher. They may be aborted at any point.
    fn spawn_background(&self) -> JoinSet<()> {
        let PipelineHandle {
            state,
            metrics,
            refresh,
            ..
        } = self.handle();
        let mut tasks = JoinSet::new();
        tasks.spawn(smart_shutdown::watch(
            self.info.clone(),
            state.clone(),
            refresh,
        ));
        let delayed: Vec<_> = self.config.outbox.iter().filter_map(Delayed::of).collect();
        if !delayed.is_empty() {
            tasks.spawn(delayed::work(delayed, self.info.clone(), state.clone()));
        }
        let marked = self.mappings.iter().filter(|it| it.unsent.is_some());
        let marking = Marking {
            config: self.config.clone(),
            info: self.info.clone(),
            mappings: marked.cloned().collect(),
            state: state.clone(),
        };
        if !marking.mappings.is_empty() {
            tasks.spawn(marking.work());
        }
        let later_checks = LaterChecks {
            info: self.info.clone(),
            slot: self.handle.names.slot.clone(),
            mappings: self.mappings.clone(),
            state: state.clone(),
            limit: TimeLimit::new(self.config.postgres.receive_timeout),
        };
        tasks.spawn(later_checks.work());
        let cleanup = Cleanup {
            config: self.config.clone(),
            info: self.info.clone(),
            mappings: self.mappings.clone(),
            state,
            metrics,
        };
        tasks.spawn(cleanup.work());
        tasks
    }
}
