//! The background task that marks published rows as sent. [`Marker`](crate::postgres::outbox::sent::Marker) has the steps of a
//! round, and [`table`] says when each is taken.
//!
//! The tables share one connection, and take one step at a time. So a table that waits for a slot delays no other one.

mod cutoffs;
mod strays;
mod table;

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_postgres::Client;

use self::table::{ROUND, Table};
use super::cleanup::{log_if_new, pace_of_writes};
use crate::{
    config::Config,
    core::record::mapping::Mapping,
    observe::{
        marking::MarkingStatus,
        snapshot::{Role, State},
    },
    postgres::{
        client::{conninfo::ConnInfo, error::explain, settings},
        outbox::{
            cleanup::{Pace, STATEMENT_TIMEOUT},
            reader::Reader,
        },
    },
};

const APPLICATION: &str = "walpost:mark";

/// The time between two looks at the publisher's role, and at first between two looks at the slots.
const POLL: Duration = Duration::from_millis(250);

/// A statement holds the table while it waits for a partition. A longer wait could deadlock a job that drops that partition.
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// A server that stays silent so long beyond its own limit for a statement is gone.
const ANSWER_TIMEOUT: Duration = STATEMENT_TIMEOUT.saturating_mul(3);

/// A read that no index limits is followed by a rest this many times as long.
const REST_FACTOR: u32 = 20;

pub(super) struct Marking {
    pub config: Arc<Config>,
    pub info: ConnInfo,
    /// Only those that have the two keys.
    pub mappings: Vec<Arc<Mapping>>,
    pub state: Arc<State>,
}

impl Marking {
    /// Runs until the task is aborted.
    pub async fn work(self) {
        let mut logged = None;
        let is_stopped = || pace_of_writes(&self.state, &self.config) == Pace::Stop;
        loop {
            while is_stopped() {
                self.report_pause();
                sleep(POLL).await;
            }
            let stopped = async {
                while !is_stopped() {
                    sleep(POLL).await;
                }
            };
            // This closes the connection too, for which a server that shuts down may be waiting.
            tokio::select! {
                served = self.serve(&mut logged) => {
                    let trouble = served.err().map(|error| format!("cannot mark rows as sent: {error:#}"));
                    self.state.lock().marking = self.first_statuses(trouble.as_deref());
                    log_if_new("marking", trouble, &mut logged);
                    sleep(ROUND).await;
                }
                () = stopped => {}
            }
        }
    }

    /// Marks rows for as long as one connection lasts. All rounds end with it.
    async fn serve(&self, logged: &mut Option<String>) -> anyhow::Result<()> {
        let client = answered(self.connect()).await??;
        *logged = None;
        self.state.lock().marking = self.first_statuses(None);
        let mut tables = Vec::from_iter(self.mappings.iter().map(Table::new));
        while let Some((index, table)) = tables
            .iter_mut()
            .enumerate()
            .min_by_key(|(_, it)| it.next_step())
        {
            sleep_until(table.next_step()).await;
            if client.is_closed() {
                break;
            }
            let began = Instant::now();
            answered(table.advance(self, &client)).await?;
            self.state.lock().marking[index] = table.status();
            // It leaves the server to others for half of the time. Unlike clean-up, it does not slow down while the publisher lags,
            // because the entries would then come faster than they go.
            sleep(began.elapsed()).await;
        }
        Ok(())
    }

    /// Only the publisher marks rows, and it stops that while more WAL could cost the slot.
    fn report_pause(&self) {
        let mut state = self.state.lock();
        state.marking = match state.role {
            Role::Publisher => {
                self.first_statuses(Some("marking pauses while the slot nears its WAL limit"))
            }
            _ => Vec::new(),
        };
    }

    /// Returns the status of each table while nothing is known of its rows.
    fn first_statuses(&self, error: Option<&str>) -> Vec<MarkingStatus> {
        let status = |mapping: &Arc<Mapping>| MarkingStatus {
            outbox: mapping.table.to_string(),
            error: error.map(str::to_owned),
            ..MarkingStatus::default()
        };
        self.mappings.iter().map(status).collect()
    }

    async fn connect(&self) -> anyhow::Result<Arc<Client>> {
        let client = Reader::connect(&self.info, APPLICATION).await?;
        let limits = settings::cleanup(LOCK_TIMEOUT, STATEMENT_TIMEOUT);
        client.batch_execute(&limits).await.map_err(explain)?;
        Ok(client)
    }
}

/// Returns when to look at the slots again: less often the longer they have stayed behind.
fn next_look(waiting_since: Instant) -> Instant {
    Instant::now() + (waiting_since.elapsed() / 4).clamp(POLL, ROUND)
}

/// Returns the end of the rest after a read that no index may have limited.
fn rested_after(began: Instant) -> Instant {
    Instant::now() + began.elapsed() * REST_FACTOR
}

async fn answered<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let answer = timeout(ANSWER_TIMEOUT, work).await;
    answer.ok().context("PostgreSQL does not answer")
}
