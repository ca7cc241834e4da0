//! `walpost preview --follow`: records as they commit, from a temporary slot of its own. It needs the
//! publication, but neither `init` nor a broker.

use std::{
    convert::Infallible,
    io::{self, Write as _},
    time::Duration,
};

use anyhow::Context as _;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_postgres::Client;
use tracing::{Level, info, warn};

use super::{
    APPLICATION, Preview, check_primary,
    stream::{Output, RecordStream},
};
use crate::{
    base::error::{Exit, Stop},
    config::Config,
    postgres::{
        admin::{
            create_slot::{Within, await_removal},
            server_settings::Session,
        },
        client::{conninfo::ConnInfo, error::explain, sql},
        lock::Caller,
        slot::{
            facts::{Names, SlotFacts},
            health::check_publication_exists,
            publication::covers,
            query::query_facts,
            tables::check_tables,
        },
    },
    stop,
    tools::{
        slot::can_create_slot,
        slot_copy::{SlotCopy, Unread, is_before_publication},
    },
};

/// How long the new slot may wait for open transactions, unless `--timeout` is given.
const CREATE_WITHIN: Duration = Duration::from_secs(60);

/// A table that leaves the publication, as one does that a test drops and creates again, leaves no
/// trace in the stream. So the catalogue is read this often.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The limit for each of the final steps: the removal of the slot, and the last lines of the output.
const GRACE: Duration = Duration::from_secs(5);

/// The result of [`Preview::follow`].
pub struct FollowReport {
    pub records: u64,
    /// The tables and their database, in words.
    pub source: String,
    /// `None` if the limit was reached, or the reader has closed the output.
    pub interruption: Option<Interruption>,
}

pub async fn follow(
    preview: &Preview<'_>,
    time_limit: Option<Duration>,
    output: impl Output,
) -> anyhow::Result<FollowReport> {
    let Preview {
        config,
        names,
        info,
        ..
    } = preview;
    let mut interrupts = Interrupts::listen(time_limit)?;
    let mut stream = RecordStream::new(config, output, preview.limit);
    let result = match interrupts.run(connect(info)).await {
        Ok(client) => {
            let mut follower = Follower {
                config,
                info,
                names,
                client: &client?,
                slot: None,
            };
            let within = time_limit.unwrap_or(CREATE_WITHIN);
            let result = interrupts.run(follower.run(&mut stream, within)).await;
            follower.await_slot_removal().await;
            result
        }
        Err(interruption) => Err(interruption),
    };
    let records = stream.records();
    let interruption = match result {
        Ok(Ok(())) => {
            let finished = interrupts.run(stream.finish()).await;
            finished.map_err(|_| incomplete_output())??;
            None
        }
        Ok(Err(error)) => {
            let _ = timeout(GRACE, stream.finish()).await;
            return Err(error);
        }
        Err(interruption) => {
            let finished = timeout(GRACE, stream.finish()).await;
            finished.map_err(|_| incomplete_output())??;
            Some(interruption)
        }
    };
    Ok(FollowReport {
        records,
        source: describe_source(info, names),
        interruption,
    })
}

async fn connect(info: &ConnInfo) -> anyhow::Result<Client> {
    let client = sql::connect(info, APPLICATION).await?;
    sql::without_time_limits(&client).await.map_err(explain)?;
    Ok(client)
}

/// Names the database too, because a test runner may write to another one than the configured one.
fn describe_source(info: &ConnInfo, names: &Names) -> String {
    let tables = match names.tables.len() {
        ..=5 => names.listed(),
        many => format!("{many} tables"),
    };
    format!("{tables} in database {}", info.database)
}

/// Prints that the slot exists. Users' tests wait for this line, so `--log-level` must not hide it.
fn announce_listening(source: &str) {
    let line = format!("listening for events that commit from now on to {source}");
    if tracing::enabled!(Level::INFO) {
        info!("{line}");
    } else {
        let _ = writeln!(io::stderr(), "{line}");
    }
}

fn incomplete_output() -> Stop {
    stop!(
        Exit::Grace,
        "the output is incomplete, because its reader did not take the last records"
    )
}

struct Follower<'a> {
    config: &'a Config,
    info: &'a ConnInfo,
    names: &'a Names,
    client: &'a Client,
    /// The temporary slot's name. It is set before the creation, which may be interrupted.
    slot: Option<String>,
}

impl Follower<'_> {
    /// Creates the slot and reads it. This future owns the slot's connection, so the server drops the
    /// slot once the future is dropped.
    async fn run(
        &mut self,
        stream: &mut RecordStream<impl Output>,
        create_within: Duration,
    ) -> anyhow::Result<()> {
        let facts = self.check_publication().await?;
        can_create_slot(&facts, &Session::query(self.client).await?)?;
        let slot = Unread::connect(self.info, &facts, APPLICATION).await?;
        self.slot = Some(slot.name().to_owned());
        let within = Within::from_now(create_within, "walpost preview --follow", Caller::Operator);
        let slot = slot.create(self.client, within).await?;
        // The creation may have waited for a migration.
        let facts = self.check_publication().await?;
        let mut copy =
            SlotCopy::start(slot, self.config, self.client, (self.names, &facts)).await?;
        stream.set_timeline(facts.server.timeline);
        announce_listening(&describe_source(self.info, self.names));
        let read = tokio::select! {
            read = stream.read(&mut copy, None) => read,
            Err(error) = self.keep_checking() => Err(error),
        };
        read.map_err(|error| {
            if !is_before_publication(&error) {
                return error;
            }
            let name = &self.names.publication;
            stop!(
                Exit::Slot,
                "publication {name} was dropped, so events may be missing: run the command again when it exists"
            )
            .into()
        })
    }

    /// Checks that each event of the tables comes through the publication.
    async fn check_publication(&self) -> anyhow::Result<SlotFacts> {
        let mut facts = query_facts(self.client, self.names, &self.info.user).await?;
        check_primary(&facts)?;
        check_tables(&facts, self.names)?;
        // Without the record, the fixes leave out the steps that only the configured slot needs.
        let state = std::mem::take(&mut facts.state);
        check_publication_exists(&facts, self.names)?;
        covers(&facts, self.names)?;
        facts.state = state;
        Ok(facts)
    }

    async fn keep_checking(&self) -> anyhow::Result<Infallible> {
        loop {
            sleep(CHECK_EVERY).await;
            self.check_publication().await?;
        }
    }

    /// Waits until the server has dropped the slot, so that the caller can drop the database.
    async fn await_slot_removal(&self) {
        let Some(slot) = &self.slot else { return };
        let removed = timeout(GRACE, await_removal(self.client, slot)).await;
        if !matches!(removed, Ok(Ok(()))) {
            warn!(
                "temporary slot {slot} may remain until the server notices that its connection has ended"
            );
        }
    }
}

#[derive(Clone, Copy)]
pub enum Interruption {
    Signal,
    Timeout,
}

/// Listens for what ends the command early. SIGHUP keeps its default, so a closed terminal leaves no reader behind.
struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    deadline: Option<Instant>,
}

impl Interrupts {
    fn listen(timeout: Option<Duration>) -> anyhow::Result<Interrupts> {
        Ok(Interrupts {
            interrupt: signal(SignalKind::interrupt()).context("listen to SIGINT")?,
            terminate: signal(SignalKind::terminate()).context("listen to SIGTERM")?,
            deadline: timeout.map(|timeout| Instant::now() + timeout),
        })
    }

    /// Runs `work`, and drops it at a signal or the deadline.
    async fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Interruption> {
        let deadline = self.deadline;
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Err(Interruption::Signal),
            _ = self.terminate.recv() => Err(Interruption::Signal),
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => Err(Interruption::Timeout),
            done = work => Ok(done),
        }
    }
}
