//! `walpost run`: connects the parts, and connects them again with a pause when the stream fails.

pub mod backfill;
mod ending;
pub mod halt;
mod server;
mod standby;

use std::{
    ops::ControlFlow,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow};
use tokio::sync::Notify;
use tracing::{info, warn};

use self::{backfill::Begun, ending::Stuck, halt::Halted, server::ServerId};
use crate::pipeline::cleanup::Cleanup;
use crate::{
    backoff::Backoff,
    cli,
    config::{Config, kafka::producer_settings, mappings},
    core::{
        Start,
        dead_letter::model::Owner,
        ledger::ConfirmedLsn,
        record::relation::{Mapping, Types},
        wal::position::Lsn,
    },
    dead_letters::{operator, writer::Writer},
    env::Env,
    error::{Exit, Failure, Stop},
    observe::{
        metrics::Metrics,
        snapshot::{Role, State},
        wal,
    },
    pipeline::driver::{Driver, TimeLimit},
    postgres::{
        client::{conninfo::ConnInfo, tls::Stream},
        outbox::{columns, table::types as types_sql},
        replication::{connect, stream::Replication},
        slot::{
            facts::{Found, Names, SlotFacts},
            health::{behind_record, unmoved},
            monitor::{Answer, Monitor, Question},
        },
    },
    retry::{Attempted, Retried, keep_trying},
    service::{http, process::Service},
    shutdown::Shutdown,
    stop,
};

/// The server ends a session that holds locks, has no stream yet and asks nothing for so long: its
/// client is gone. More than the checks between two questions take, in ms.
const HOLDS_LOCKS: u32 = 30_000;

/// So often that session says a word while something takes longer.
const AWAKE: Duration = Duration::from_secs(10);

/// A stream that lived so long was no failed attempt: the next pause is short again.
const LIVED: Duration = Duration::from_secs(10);

/// Publishes until told to stop.
pub async fn run(config: Config, env: Env, options: &cli::Run) -> anyhow::Result<Exit> {
    let names = Names::of(&config)?;
    let info = ConnInfo::resolve(&config.postgres, &env)?;
    let properties = producer_settings(&config.kafka)?;
    let mappings = mappings(&config)?;
    let mut service = Service::start(&config.http).await?;
    let shutdown = service.shutdown.clone();
    let hosts: Vec<_> = info.hosts.iter().map(ToString::to_string).collect();
    info!(
        version = env!("CARGO_PKG_VERSION"),
        slot = names.slot,
        postgres = hosts.join(","),
        sslmode = %info.tls.mode,
        brokers = config.kafka.brokers,
        "walpost starts"
    );

    let (config, state, metrics) = (
        Arc::new(config),
        Arc::new(State::default()),
        Arc::new(Metrics::new()),
    );
    let writer = Writer::of(&config, &info);
    let disconnect_writer = writer.disconnector();
    let driver = Driver::new(
        config.clone(),
        state.clone(),
        metrics.clone(),
        mappings.clone(),
        &properties,
        writer,
    )?;
    let seen = wal::seen(state.clone(), names.slot.clone(), &config);
    let (monitor, refresh) = Monitor::spawn(info.clone(), names.clone(), seen);
    let watch =
        crate::pipeline::smart_shutdown::watch(info.clone(), state.clone(), refresh.clone());
    service.background.spawn(watch);
    let operator = info.clone();
    service.serve(|guard| {
        let shared = http::Shared {
            state: state.clone(),
            metrics: metrics.clone(),
            names: Arc::new(names.clone()),
            refresh: Arc::new(move || {
                let refresh = refresh.clone();
                Box::pin(async move { refresh.facts().await })
            }),
            not_ready_after: config.http.not_ready_after,
            operator: Arc::new(http::OperatorSession::new(
                operator,
                names.slot.clone(),
                operator::holding(&config),
            )),
            guard: Arc::new(guard),
            anybody: Arc::default(),
        };
        http::router(shared)
    });
    let cleanup = Cleanup {
        config: config.clone(),
        info: info.clone(),
        mappings: mappings.clone(),
        state: state.clone(),
        metrics: metrics.clone(),
    };
    service.background.spawn(cleanup.work());
    let mut publisher = Publisher {
        patience: config.postgres.receive_timeout,
        table_limit: TimeLimit::new(config.postgres.receive_timeout),
        info,
        mappings,
        names,
        state,
        metrics,
        driver,
        monitor,
        disconnect_writer,
        shutdown,
        stuck: None,
        awaited: None,
        newest: None,
        left: None,
        epoch: 0,
        exits_on_stop: options.exit_on_stop,
        halted: None,
        logged: None,
    };
    let result = publisher.publish().await;
    service.background.abort_all();
    publisher.release().await;
    publisher.log_end();
    let copies = publisher.driver.finish_copies();
    service.shutdown.until_forced(copies).await;
    service.end().await?;
    // Ending a producer waits for brokers that may be gone; the process ends without it.
    std::mem::forget(publisher);
    result.map(|()| Exit::Done).map_err(Into::into)
}

struct Publisher {
    info: ConnInfo,
    mappings: Vec<Arc<Mapping>>,
    /// A server that is silent for longer is given up.
    patience: Duration,
    table_limit: TimeLimit,
    names: Names,
    state: Arc<State>,
    metrics: Arc<Metrics>,
    driver: Driver,
    monitor: Monitor,
    /// Closes the connection that writes dead letters.
    disconnect_writer: Arc<Notify>,
    shutdown: Shutdown,
    /// A transaction that the server cannot decode, while it is tried again.
    stuck: Option<Stuck>,
    /// A position before it that the slot may take once standbys have the log up to the second one.
    awaited: Option<(ConfirmedLsn, Lsn)>,
    /// Where the slot was read last.
    newest: Option<ServerId>,
    /// The last stream's epoch, and how far it had confirmed.
    left: Option<(i64, Lsn)>,
    /// Of the last take-over.
    epoch: i64,
    /// It doesn't wait for an operator.
    exits_on_stop: bool,
    /// What it last waited for an operator for.
    halted: Option<Halted>,
    /// The last passing error.
    logged: Option<String>,
}

/// Where rows are to be read from, with the locks held.
enum Course {
    Stream(Box<(Replication<Stream>, Start)>),
    Table(Box<Begun>),
}

impl Retried for Publisher {
    async fn attempt(&mut self, pauses: &mut Backoff) -> Attempted {
        let began = Instant::now();
        let shutdown = self.shutdown.clone();
        let ended = match shutdown.until_requested(self.start()).await.transpose() {
            Ok(None) => Ok(ControlFlow::Continue(())),
            // Then it begins again: other tables may follow, and the stream after them.
            Ok(Some(Course::Table(begun))) => {
                self.set_role(Role::Publisher, None);
                self.publish_table(*begun).await.map(ControlFlow::Continue)
            }
            Ok(Some(Course::Stream(stream))) => {
                let (connection, start) = *stream;
                self.publish_stream(connection, start)
                    .await
                    .map(ControlFlow::Break)
            }
            Err(failure) => Err(failure),
        };
        // Without a stream that connection is not needed, and a smart shutdown would wait for it.
        self.disconnect_writer.notify_one();
        if began.elapsed() >= LIVED {
            pauses.reset();
            self.halted = None;
        }
        let Err(Failure::Stop(stop)) = ended else {
            return ended;
        };
        if self.exits_on_stop || !matches!(stop.exit, Exit::Slot | Exit::Policy) {
            return Err(self.last_words(stop).await.into());
        }
        self.wait_for_operator(stop).await?;
        Ok(ControlFlow::Continue(()))
    }

    fn failed(&mut self, error: &str) -> bool {
        self.metrics.restart("stream");
        self.set_role(Role::None, Some(error.into()));
        self.logged.replace(error.into()).as_deref() != Some(error)
    }

    fn pause(&mut self, pauses: &mut Backoff) -> Duration {
        self.stuck.as_mut().map_or(pauses, Stuck::pauses).pause()
    }
}

impl Publisher {
    /// Stream after stream, until one ends for good.
    async fn publish(&mut self) -> Result<(), Stop> {
        let pauses = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
        let stop = self.shutdown.requested.clone();
        match keep_trying(self, pauses, &stop).await? {
            true => Ok(()),
            false => self.stopped_early(),
        }
    }

    /// `Ok`: a signal has stopped it cleanly.
    async fn publish_stream(
        &mut self,
        connection: Replication<Stream>,
        start: Start,
    ) -> Result<(), Failure> {
        // A stream that breaks each time at the same place is no change of state.
        if self.stuck.is_none() {
            info!(slot = self.names.slot, start_lsn = %start.confirmed, "replication started");
            self.logged = None;
        }
        self.set_role(Role::Publisher, None);
        let (epoch, began_at) = (start.epoch, start.confirmed);
        let stream = connection.into_stream(self.driver.longest_message());
        let ran = self
            .driver
            .run(stream, start, &mut self.monitor, &self.shutdown);
        let failure = match ran.await {
            Ok(confirmed) => {
                self.left = Some((epoch, confirmed));
                return Ok(());
            }
            Err(failure) => failure,
        };
        self.left = Some((epoch, self.driver.confirmed().max(began_at)));
        if let Some(left) = self.driver.take_undecodable() {
            return Err(self.undecodable(failure, left, epoch).await);
        }
        self.stuck = None;
        Err(self.explain(failure).await)
    }

    /// Told to stop without a stream. Rows of the last one may come again: the server may not have heard what it was told last.
    fn stopped_early(&self) -> Result<(), Stop> {
        if self.state.lock().role == Role::Standby || !self.driver.has_left_rows() {
            return Ok(());
        }
        let left = match self.in_flight() {
            0 => "before the server was seen to have the last position; the next `walpost run` may send the last rows again".into(),
            rows => format!("with {rows} unconfirmed rows; the next `walpost run` sends them again"),
        };
        Err(stop!(Exit::Grace, "stopped while not connected, {left}"))
    }

    fn set_role(&self, role: Role, trouble: Option<String>) {
        let mut state = self.state.lock();
        state.role = role;
        if let Some(trouble) = &trouble {
            state.error(trouble.clone());
        }
        state.trouble = trouble;
    }

    /// Checks, connects, takes the locks and the slot over, and starts to stream.
    async fn start(&mut self) -> Result<Course, Failure> {
        let facts = self.check().await?;
        self.not_halted(&facts)?;
        let server = ServerId::of(&facts);
        server.not_older_than(self.newest.as_ref())?;
        if self.newest.as_ref() != Some(&server) {
            self.awaited = None;
        }
        let application = format!("walpost:{}", self.names.slot);
        let mut connection = connect::connect(&self.info, &application).await?;
        server.same(&self.in_time(ServerId::identify(&mut connection)).await?)?;
        let oids = table_oids(&facts)?;
        let limit = format!("SET idle_session_timeout = {HOLDS_LOCKS}");
        self.in_time(connection.simple_query(&limit)).await?;
        self.take_locks(&mut connection, oids).await?;
        if let Some((epoch, confirmed)) = self.left {
            self.lower_reserve(epoch, confirmed).await?;
            self.left = None;
        }
        // With the locks held, no other walpost changes what this check reads.
        let facts = self.check().await?;
        self.not_halted(&facts)?;
        server.same(&ServerId::of(&facts))?;
        unmoved(&facts, &self.names)?;
        let confirmed = facts
            .confirmed()
            .context("the slot has no position")
            .map_err(Failure::Passing)?;
        let record = facts.record.as_ref();
        // Only on a new timeline, where the record may be older than the slot.
        if let Some(reserved) = record.and_then(|record| record.reserved_lsn)
            && reserved < confirmed
        {
            warn!(
                "slot {} stands at {confirmed}, beyond the last position that this server has on record, {reserved}. That is normal if it was \
                 behind when it was promoted. If another program moved the slot before that, run `walpost recover --since {reserved}`",
                self.names.slot
            );
        }
        let take_over = Question::TakeOver {
            stands: confirmed,
            after: record.and_then(|record| record.epoch).unwrap_or_default(),
        };
        let epoch = match self.monitor.ask_now(take_over).await {
            Answer::TakenOver { epoch } => epoch,
            other => return Err(unanswered(other)),
        };
        self.epoch = epoch;
        if let Some(warning) = behind_record(&facts, &self.names) {
            warn!("{warning}");
        }
        self.forget_halt(&facts).await?;
        if facts.to_publish().is_some() {
            self.newest = Some(server);
            return Ok(Course::Table(Box::new(Begun {
                session: connection,
                facts,
                epoch,
            })));
        }
        let owner = Owner {
            slot: self.names.slot.clone(),
            epoch,
            timeline: facts.server.timeline,
            generation: facts
                .record
                .as_ref()
                .and_then(|record| record.generation)
                .unwrap_or_default(),
        };
        let letters = {
            let mut loading = pin!(
                self.driver
                    .load_letters(owner, confirmed, facts.repeats_to())
            );
            loop {
                if let Ok(letters) = tokio::time::timeout(AWAKE, &mut loading).await {
                    break letters?;
                }
                // Our locks go with the session, which must not look idle while many letters are read.
                let asked =
                    tokio::time::timeout(self.patience, connection.simple_query("SELECT 1"));
                asked.await.unwrap_or_else(|_| Err(silent(self.patience)))?;
            }
        };
        let wal_sender_timeout = self.in_time(wal_sender_timeout(&mut connection)).await?;
        let types = self.in_time(types(&mut connection)).await?;
        let columns = columns::query(&facts);
        let columns = self.in_time(connection.simple_query(&columns)).await?;
        let tables = columns::tables(&facts, &columns);
        self.start_replication(&mut connection).await?;
        // A reader that takes no locks of ours (pg_recvlogical, an SQL function) may have confirmed
        // rows until now. Those are lost to the stream.
        let checked = Instant::now();
        let found = self.check().await?;
        unmoved(&found, &self.names)?;
        if found.record.and_then(|record| record.epoch) != Some(epoch) {
            return Err(Failure::Passing(anyhow!(
                "slot {} was made again while its stream began",
                self.names.slot
            )));
        }
        self.newest = Some(server);
        let start = Start {
            reserved: confirmed,
            confirmed,
            letters: Some(letters),
            tables,
            types,
            epoch,
            server: facts.server.identity(),
            checked,
            pid: connection.pid(),
            wal_sender_timeout,
            table: None,
            quiet_key: facts.record.as_ref().and_then(|r| r.quiet_key.clone()),
        };
        Ok(Course::Stream(Box::new((connection, start))))
    }

    async fn check(&mut self) -> Result<SlotFacts, Failure> {
        match self.monitor.ask_now(Question::Check(None)).await {
            Answer::Fine(facts) => Ok(*facts),
            other => Err(unanswered(other)),
        }
    }

    /// Before the stream nothing else detects that the replication connection fell silent.
    async fn in_time<T>(
        &self,
        answer: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::time::timeout(self.patience, answer)
            .await
            .unwrap_or_else(|_| Err(silent(self.patience)))
    }
}

fn silent(patience: Duration) -> Failure {
    Failure::Passing(anyhow!(
        "no answer from PostgreSQL for {} s on the replication connection",
        patience.as_secs()
    ))
}

fn unanswered(answer: Answer) -> Failure {
    match answer {
        Answer::Broken(stop) => stop.into(),
        Answer::Lost(error) => Failure::Passing(error),
        Answer::ServerStopping => Failure::Passing(anyhow!("the server is starting or stopping")),
        Answer::Fine(_)
        | Answer::TakenOver { .. }
        | Answer::Released
        | Answer::Advanced
        | Answer::StandbyBehind(_)
        | Answer::Heard(_)
        | Answer::Reconnected
        | Answer::Noted => Failure::Passing(anyhow!(
            "internal error: unexpected answer of the slot monitor"
        )),
    }
}

fn table_oids(facts: &SlotFacts) -> Result<Vec<u32>, Failure> {
    let oid = |found: &Found| Some(found.table.as_ref()?.oid);
    let oids: Option<_> = facts.tables.iter().map(oid).collect();
    oids.context("a table was dropped")
        .map_err(Failure::Passing)
}

/// What the catalogue says of types.
async fn types(connection: &mut Replication<Stream>) -> Result<Types, Failure> {
    let rows = connection.simple_query(&types_sql()).await?;
    let users = rows.iter().filter_map(|row| {
        let oid = |column: usize| row.get(column)?.as_deref()?.parse().ok();
        Some((oid(0)?, oid(1)?))
    });
    Ok(Types::new(users))
}

/// Milliseconds; 0 is no timeout.
async fn wal_sender_timeout(
    connection: &mut Replication<Stream>,
) -> Result<Option<Duration>, Failure> {
    let sql = "SELECT setting FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout'";
    let rows = connection.simple_query(sql).await?;
    let setting = rows
        .first()
        .and_then(|row| row.first()?.as_deref()?.parse().ok());
    Ok(setting.filter(|ms| *ms > 0).map(Duration::from_millis))
}
