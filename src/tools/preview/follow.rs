//! `walpost preview --follow`: records as they commit, from a temporary slot of its own. Needs the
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

use super::{APPLICATION, Preview, on_primary, printer::Printer};
use crate::{
    base::error::{Exit, Stop},
    cli,
    config::Config,
    os::terminal::quantity,
    postgres::{
        admin::{
            create_slot::{Within, await_removal},
            server_settings::Session,
        },
        client::{conninfo::ConnInfo, error::explain, sql},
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

/// Without `--timeout`: how long the new slot may wait for open transactions.
const CREATE_WITHIN: Duration = Duration::from_secs(60);

/// A table that leaves the publication, as one does that a test drops and creates again, leaves no
/// trace in the stream. So the catalogue is read this often.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// For each step after the end: the removal of the slot, and the last lines of the output.
const GRACE: Duration = Duration::from_secs(5);

pub async fn follow(
    config: &Config,
    info: &ConnInfo,
    names: &Names,
    options: &cli::Preview,
) -> anyhow::Result<()> {
    let mut ends = Ends::listen(options.timeout)?;
    let mut preview = Preview::new(config, Printer::unbuffered(), options.limit);
    let result = match ends.limit(connect(info)).await {
        Ok(client) => {
            let mut follower = Follower {
                config,
                info,
                names,
                client: &client?,
                slot: None,
            };
            let within = options.timeout.unwrap_or(CREATE_WITHIN);
            let result = ends.limit(follower.run(&mut preview, within)).await;
            follower.remove_slot().await;
            result
        }
        Err(end) => Err(end),
    };
    let printed = preview.printed();
    let end = match result {
        Ok(Ok(())) => match ends.limit(preview.finish()).await {
            Ok(finished) => return finished,
            Err(_) => return Err(unread().into()),
        },
        Ok(Err(error)) => {
            let _ = timeout(GRACE, preview.finish()).await;
            return Err(error);
        }
        Err(end) => end,
    };
    let finished = timeout(GRACE, preview.finish()).await;
    finished.map_err(|_| unread())??;
    let records = match options.limit {
        Some(limit) => format!("{printed} of {}", quantity(limit, "record")),
        None => quantity(printed, "record"),
    };
    match end {
        End::Signal if options.limit.is_none() => Ok(()),
        End::Signal => Err(stop!(Exit::Grace, "interrupted after {records}").into()),
        End::Timeout => {
            let source = source(info, names);
            Err(stop!(
                Exit::Grace,
                "--timeout expired after {records} from {source}"
            )
            .into())
        }
    }
}

async fn connect(info: &ConnInfo) -> anyhow::Result<Client> {
    let client = sql::connect(info, APPLICATION).await?;
    sql::without_time_limits(&client).await.map_err(explain)?;
    Ok(client)
}

/// A test runner may write to another database than the configured one.
fn source(info: &ConnInfo, names: &Names) -> String {
    let tables = match names.tables.len() {
        ..=5 => names.listed(),
        many => format!("{many} tables"),
    };
    format!("{tables} in database {}", info.database)
}

/// Tests wait for this line, so `--log-level` must not hide it.
fn say_listening(source: &str) {
    let line = format!("listening for events that commit from now on to {source}");
    if tracing::enabled!(Level::INFO) {
        info!("{line}");
    } else {
        let _ = writeln!(io::stderr(), "{line}");
    }
}

fn unread() -> Stop {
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
    /// The temporary slot, from before its creation on.
    slot: Option<String>,
}

impl Follower<'_> {
    /// The server drops the slot once this future is gone, as it has the slot's connection.
    async fn run(&mut self, preview: &mut Preview, create_within: Duration) -> anyhow::Result<()> {
        let facts = self.check().await?;
        can_create_slot(&facts, &Session::query(self.client).await?)?;
        let slot = Unread::connect(self.info, &facts, APPLICATION).await?;
        self.slot = Some(slot.name().to_owned());
        let within = Within {
            timeout: create_within,
            deadline: Instant::now() + create_within,
            command: "walpost preview --follow",
        };
        let slot = slot.create(self.client, within).await?;
        // The creation may have waited for a migration.
        let facts = self.check().await?;
        let mut copy =
            SlotCopy::start(slot, self.config, self.client, (self.names, &facts)).await?;
        say_listening(&source(self.info, self.names));
        let read = tokio::select! {
            read = preview.read(&mut copy, None) => read,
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
    async fn check(&self) -> anyhow::Result<SlotFacts> {
        let mut facts = query_facts(self.client, self.names, &self.info.user).await?;
        on_primary(&facts)?;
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
            self.check().await?;
        }
    }

    /// Waits until the server has dropped the slot, so that the caller can drop the database.
    async fn remove_slot(&self) {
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
enum End {
    Signal,
    Timeout,
}

/// What ends the command early. SIGHUP keeps its default, so a closed terminal leaves no reader behind.
struct Ends {
    interrupt: Signal,
    terminate: Signal,
    deadline: Option<Instant>,
}

impl Ends {
    fn listen(timeout: Option<Duration>) -> anyhow::Result<Ends> {
        Ok(Ends {
            interrupt: signal(SignalKind::interrupt()).context("listen to SIGINT")?,
            terminate: signal(SignalKind::terminate()).context("listen to SIGTERM")?,
            deadline: timeout.map(|timeout| Instant::now() + timeout),
        })
    }

    /// Runs `work`, and drops it at a signal or the deadline.
    async fn limit<T>(&mut self, work: impl Future<Output = T>) -> Result<T, End> {
        let deadline = self.deadline;
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Err(End::Signal),
            _ = self.terminate.recv() => Err(End::Signal),
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => Err(End::Timeout),
            done = work => Ok(done),
        }
    }
}
