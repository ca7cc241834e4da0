//! `walpost status`: the state of the slot and of its publisher, and the lag of the consumers.
//!
//! PostgreSQL has the facts about the slot. A publisher that answers at `http.listen` adds its own.
//! [`StatusReader::read`] combines both into a [`Report`], which [`text`] puts into words.

mod consumers;
mod live;
pub mod text;

use std::time::Duration;

use anyhow::anyhow;
use serde::Serialize;
use tokio::time::timeout;
use tokio_postgres::Client;
use tracing::warn;

use self::consumers::ConsumerReport;
pub use self::{consumers::ConsumerReader, live::check_live};
use super::check::missing_shards;
use crate::{
    base::{
        error::Stop,
        fix::{Fix, FixId, RunAs},
        problem::{Problem, warn_of},
    },
    config::{Config, Delayed, Mode},
    dead_letters::operator::{self, Sizes, count},
    observe::{
        delayed::DelayedStatus,
        pause_note,
        remote::{ASK_TIMEOUT, ask, is_healthy_standby, publisher},
        status::{RoleName, StatusObject, object},
    },
    os::env::Env,
    postgres::{
        admin::{primaries::ensure_one_primary, synchronous},
        client::{conninfo::ConnInfo, error::explain, quote::ident, sql},
        outbox::{cleanup::hold::Hold, delayed},
        schema_version,
        slot::{
            backfill::refused_start,
            diagnosis::fit_to_run,
            facts::{Names, SlotFacts},
            query::query_facts,
            timeline::History,
        },
    },
    stop,
};

/// A server that needs longer for its answers counts as unreachable.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of one slot. Its JSON is that of the command.
#[derive(Serialize)]
pub struct Report {
    #[serde(flatten)]
    status: StatusObject,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<Problem>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumers: Vec<ConsumerReport>,
    /// `None` if PostgreSQL does not answer.
    #[serde(skip)]
    facts: Option<SlotFacts>,
    /// The disk space of the dead letters and the audit log, if their tables exist.
    #[serde(skip)]
    sizes: Option<Sizes>,
    /// The process at `http.listen` waits behind another publisher, and could take its place.
    #[serde(skip)]
    is_healthy_standby: bool,
    /// The command ends with an error, which names the repair.
    #[serde(skip)]
    has_error: bool,
    /// The synchronous standbys that commits wait for, because they are not connected.
    #[serde(skip)]
    absent_standbys: Option<Problem>,
    /// The slot will be lost within `wal.warn_before`.
    #[serde(skip)]
    is_near_limit: bool,
}

/// How much a [`Report`] says about a failure that an operator must repair.
#[derive(Clone, Copy)]
pub enum StopDetail {
    /// The report has the cause once. This suits text, as the command ends with the whole error.
    Cause,
    CauseAndFix,
}

impl Report {
    fn new(status: StatusObject) -> Report {
        Report {
            status,
            problems: Vec::new(),
            consumers: Vec::new(),
            facts: None,
            sizes: None,
            is_healthy_standby: false,
            has_error: false,
            absent_standbys: None,
            is_near_limit: false,
        }
    }

    /// Returns a warning for each limit at which the slot will be lost within `horizon`.
    pub fn wal_warnings(&self, horizon: Duration) -> impl Iterator<Item = String> {
        let StatusObject { slot, wal, .. } = &self.status;
        [wal.danger(slot, horizon), wal.idle_danger(slot, horizon)]
            .into_iter()
            .flatten()
    }

    /// Marks the publisher as not ready, because an operator must act.
    fn record_stop(&mut self, stop: &Stop, detail: StopDetail) {
        self.problems.push(stop.problem());
        self.is_healthy_standby = false;
        let cause = stop.problem().cause;
        let message = match detail {
            StopDetail::CauseAndFix => stop.to_string(),
            StopDetail::Cause => {
                let last_error = &mut self.status.last_error;
                last_error.take_if(|error| error.starts_with(&cause));
                cause.clone()
            }
        };
        self.status.ready = Some(false);
        let note = self.status.pause_note.as_deref();
        self.status.reason = Some(pause_note::reason(note, &cause, &message));
    }

    /// Removes the repair from the error while `auto_recover` is making that repair.
    fn advise(&self, stop: Stop) -> Stop {
        match &self.status.pause_note {
            Some(note) if pause_note::is_at_work(note) => {
                stop!(stop.exit, "{}. {note}", stop.problem().cause)
            }
            _ => stop,
        }
    }
}

/// The result of one [`StatusReader::read`].
pub struct Reading {
    /// `None` if neither PostgreSQL nor a publisher of this slot answers.
    pub report: Option<Report>,
    /// An error if the query failed, if two hosts are primaries with the slot, or if an operator must repair the slot
    /// or its publication.
    pub health: anyhow::Result<()>,
}

/// Reads the status repeatedly, and keeps its connection in between.
pub struct StatusReader<'a> {
    config: &'a Config,
    names: Names,
    info: ConnInfo,
    /// `None` before the first query and after a failed one.
    client: Option<Client>,
    consumers: ConsumerReader<'a>,
    detail: StopDetail,
}

impl<'a> StatusReader<'a> {
    pub fn new(config: &'a Config, env: &Env, detail: StopDetail) -> anyhow::Result<Self> {
        let names = Names::of(config)?;
        let info = ConnInfo::resolve(&config.postgres, env)?;
        Ok(StatusReader {
            config,
            names,
            consumers: ConsumerReader::on(config, info.clone()),
            info,
            client: None,
            detail,
        })
    }

    pub async fn read(&mut self) -> Reading {
        let (info, slot) = (self.info.clone(), self.names.slot.clone());
        let (queried, one_primary) = tokio::join!(
            timeout(QUERY_TIMEOUT, self.query_report()),
            ensure_one_primary(&info, &slot),
        );
        let queried = queried.unwrap_or_else(|_| {
            let seconds = QUERY_TIMEOUT.as_secs();
            Err(anyhow!("PostgreSQL did not answer within {seconds} s"))
        });
        let mut reading = match queried {
            Ok((facts, mut report)) => {
                let health = one_primary.and_then(|()| check_health(&facts, &self.names));
                if let Err(stop) = &health {
                    report.record_stop(stop, self.detail);
                }
                report.facts = Some(facts);
                Reading {
                    health: health.map_err(|stop| report.advise(stop).into()),
                    report: Some(report),
                }
            }
            Err(error) => {
                self.client = None;
                Reading {
                    report: self.ask_publisher_only(&error).await,
                    health: Err(error),
                }
            }
        };
        if let Some(report) = &mut reading.report {
            report.has_error = reading.health.is_err();
            let horizon = self.config.wal.warn_before;
            let is_near_limit = report.wal_warnings(horizon).next().is_some();
            report.is_near_limit = is_near_limit;
            match self.consumers.read().await {
                Ok(consumers) => report.consumers = consumers,
                Err(error) => warn!("consumers: {error:#}"),
            }
        }
        reading
    }

    /// Asks PostgreSQL, and then the publisher.
    async fn query_report(&mut self) -> anyhow::Result<(SlotFacts, Report)> {
        let (config, names, info) = (self.config, &self.names, &self.info);
        let client: &Client = match &mut self.client {
            Some(client) => client,
            none => none.insert(sql::connect(info, "walpost:status").await?),
        };
        let mut facts = query_facts(client, names, &info.user).await?;
        History::complete_or_warn(info, &mut facts).await;
        let mut problems = Vec::new();
        let mut dead_letters = None;
        let mut sizes = None;
        if let Some(version) = facts.schema_version {
            schema_version::check(version, &facts.database)?;
            dead_letters = count(client, &names.slot, &operator::holding(config), true)
                .await
                .map_err(explain)?;
            sizes = Some(operator::sizes(client).await.map_err(explain)?);
            if dead_letters.is_none() {
                problems.push(warn_of(missing_right_to_count(&info.user)));
            }
        }
        problems.extend(missing_shards(client, names, &facts).await.map(warn_of));
        problems.extend(tables_left_alone(config).map(warn_of));
        let publisher = publisher(&config.http.listen, names, &facts).await;
        let mut status = object(names, Some(&facts), dead_letters, publisher.as_ref());
        if status.delayed.is_empty() {
            status.delayed = query_delayed(client, config).await;
        }
        let is_healthy_standby = status.role == RoleName::Standby
            && has_active_publisher(&facts)
            && is_healthy_standby(&config.http.listen).await;
        // A role may lack the right to see the standbys, and `check` reports that.
        let absent_standbys = synchronous::find_absent(client, &facts).await;
        let report = Report {
            absent_standbys: absent_standbys.unwrap_or_default(),
            problems,
            sizes,
            is_healthy_standby,
            ..Report::new(status)
        };
        Ok((facts, report))
    }

    /// Reports the publisher's own status after PostgreSQL has failed with `error`. Only the slot's
    /// name can be compared then, so the publisher may be that of another cluster.
    async fn ask_publisher_only(&self, error: &anyhow::Error) -> Option<Report> {
        let listen = &self.config.http.listen;
        let mut status: StatusObject = timeout(ASK_TIMEOUT, ask(listen)).await.ok()?.ok()?;
        status.ready = None;
        status.reason = Some(format!(
            "{error:#}. All else is what the publisher at {listen} says, which may be one of another server"
        ));
        (status.slot == self.names.slot).then(|| Report {
            problems: vec![Problem::of(error)],
            ..Report::new(status)
        })
    }
}

/// Names each table that clean-up is switched on for, but leaves alone because of its `where`.
fn tables_left_alone(config: &Config) -> impl Iterator<Item = Problem> {
    let cleanup = &config.cleanup;
    let outboxes = config.outbox.iter();
    let held = outboxes.filter(|it| cleanup.mode == Mode::Delete && cleanup.where_may_change(it));
    held.map(|outbox| {
        let hold = Hold::WhereMayChange;
        let cause = format!("table {}: {}", outbox.table, hold.cause());
        Problem::new(cause, "; ", &hold.fix())
    })
}

fn missing_right_to_count(user: &str) -> Problem {
    let role = ident(user);
    let cause = format!("role {role} may not count the dead letters");
    let fix = Fix::steps(FixId::GrantDeadLetterCounts)
        .text("their owner runs: ")
        .sql(
            RunAs::SchemaOwner,
            format!(
                "GRANT SELECT (slot, outbox, topic, key, status, position_lsn, \
                 held_behind) ON walpost.dead_letter TO {role}"
            ),
        );
    Problem::new(cause, "; ", fix)
}

/// Returns whether a publisher reads the slot, or a backfill comes first. A standby also waits while
/// another program reads the slot or none does, and is not healthy then.
fn has_active_publisher(facts: &SlotFacts) -> bool {
    let reader = facts.holder.as_ref().and_then(|it| it.application.as_ref());
    reader.is_some_and(|name| name.starts_with("walpost:")) || facts.to_publish().is_some()
}

/// Reads the backlog of the delayed tables, which a publisher would otherwise report.
async fn query_delayed(client: &Client, config: &Config) -> Vec<DelayedStatus> {
    let mut tables = Vec::new();
    for one in config.outbox.iter().filter_map(Delayed::of) {
        match timeout(ASK_TIMEOUT, delayed::backlog(client, &one)).await {
            Ok(Ok(backlog)) => tables.push(DelayedStatus::of(&one, backlog)),
            Ok(Err(error)) => warn!("cannot read {}: {:#}", one.table, explain(error)),
            Err(_) => {
                warn!("cannot read {} in time: it may be locked", one.table);
                break;
            }
        }
    }
    tables
}

/// Fails as `run` would if an operator must repair the slot or its publication.
fn check_health(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    if facts.server.in_recovery {
        warn!(
            "the server is a standby: slot and schema walpost show an earlier state of the primary"
        );
        return Ok(());
    }
    for warning in fit_to_run(facts, names)? {
        warn!("{warning}");
    }
    match facts.unfinished().find_map(|backfill| backfill.refusal()) {
        Some(why) => Err(refused_start(why)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
