//! What `recover` prints: lines for the operator, and one object for `--json`.
//!
//! The *gap* is the events that a damaged slot may not deliver. A *horizon* is a recorded LSN with the oldest
//! transaction that was open there.

use jiff::Timestamp;
use serde::Serialize;

use super::{
    decide::{
        Case,
        range::{DatedHorizon, Horizons},
    },
    gather::{deleted_rows::DeletedRows, first_rows::RequestedTable},
};
use crate::{
    base::time::in_utc,
    config::Config,
    core::wal::position::Lsn,
    os::terminal::quantity,
    postgres::slot::backfill::BackfillStart,
    tools::{
        missing_numbers::MissingNumbersReport,
        slot::{
            Setup,
            plan::{Cost, Plan, ReplacedTable},
            warn_all,
        },
    },
};

/// The object for `--json`. A field is `null` if it is unknown, or does not apply.
#[derive(Serialize)]
pub struct Report {
    slot: String,
    outcome: Outcome,
    /// All that committed up to this LSN was published before.
    lost_lsn: Option<String>,
    /// The horizon after which rows are published again.
    pub(super) since: Option<ReportedHorizon>,
    /// At most this many rows are published, or left out by `--accept-gap`.
    pub(super) rows: Option<u64>,
    /// One entry for each table that could be checked for deleted rows.
    pub(super) numbers: Vec<MissingNumbersReport>,
    /// The LSN at which the repaired slot begins.
    pub(super) consistent_point: Option<Lsn>,
    /// What the repair loses, or may lose: events, their order, or a table.
    pub(super) gives_up: Vec<Cost>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    NothingToRecover,
    /// `--dry-run`
    WouldPublish,
    Requested,
    GapAccepted,
}

#[derive(Serialize)]
pub(super) struct ReportedHorizon {
    lsn: Lsn,
    at: Timestamp,
}

impl From<&DatedHorizon> for ReportedHorizon {
    fn from(dated: &DatedHorizon) -> Self {
        ReportedHorizon {
            lsn: dated.horizon.lsn,
            at: dated.time_before,
        }
    }
}

impl Report {
    pub(super) fn new(case: Case<'_>, outcome: Outcome) -> Self {
        // After a restore or an upgrade, only the LSN in the former cluster is known.
        let in_former_cluster = || case.facts.state.foreign()?.printed_position();
        Report {
            slot: case.names.slot.clone(),
            outcome,
            lost_lsn: case
                .published_lsn()
                .map(|lsn| lsn.to_string())
                .or_else(in_former_cluster),
            since: None,
            rows: None,
            numbers: Vec::new(),
            consistent_point: None,
            gives_up: Vec::new(),
        }
    }

    /// Returns whether a publisher now has rows to publish.
    pub fn is_requested(&self) -> bool {
        self.outcome == Outcome::Requested
    }
}

/// Prints the lines for the operator. Each method prints what its name says.
#[derive(Clone, Copy)]
pub(super) struct Printer<'a> {
    pub setup: &'a Setup,
    pub config: &'a Config,
    pub case: Case<'a>,
}

impl Printer<'_> {
    pub fn nothing_to_recover(self) -> anyhow::Result<()> {
        let mut line = format!("slot {} is ready; nothing to recover", self.case.names.slot);
        let due_backfill = self.case.facts.to_publish();
        if let Some(backfill) = due_backfill {
            line += &format!("; {}", backfill.progress());
        }
        for (table, check) in self.case.facts.later_checks() {
            line += &format!("; the later check of {table} {check}");
        }
        self.setup.say(&line)
    }

    pub fn costs(self, costs: &[Cost]) -> anyhow::Result<()> {
        costs.iter().try_for_each(|cost| self.setup.say(&cost.what))
    }

    /// Prints all that the plan would give up, and whether it would be refused.
    pub fn dry_run(self, plan: &Plan, is_forced: bool) -> anyhow::Result<()> {
        self.costs(&plan.costs)?;
        warn_all(&plan.warnings);
        if !is_forced && let Some(way) = plan.avoidable().find_map(Cost::way) {
            self.setup
                .say(&format!("Without --force this would be refused. {way}."))?;
        }
        Ok(())
    }

    /// Prints the tables in which no deleted row was found.
    pub fn complete_tables(self, deleted: &DeletedRows) -> anyhow::Result<()> {
        let mut lines = deleted.describe_complete_tables();
        lines.try_for_each(|line| self.setup.say(line))
    }

    pub fn last_position(self, report: &Report) -> anyhow::Result<()> {
        let Some(lsn) = &report.lost_lsn else {
            return Ok(());
        };
        self.setup.say(&format!(
            "The last known position of slot {} is {lsn}.",
            report.slot
        ))
    }

    /// Prints how many rows a publisher will read from the tables. `source` says which they are.
    pub fn backfill(self, rows: u64, source: &str, is_dry_run: bool) -> anyhow::Result<()> {
        let setup = self.setup;
        let amount = quantity(rows, "row");
        if is_dry_run {
            setup.say(&format!(
                "`walpost run` would publish {amount} again: {source}."
            ))?;
            return setup.say("Nothing was changed.");
        }
        setup.say(&format!(
            "`walpost run` publishes at most {amount} again: {source}."
        ))?;
        if rows == 0 {
            return setup.say("It goes on with new events.");
        }
        setup.say(&format!(
            "Then it goes on with new events. Events that are already in {} arrive twice.",
            self.config.broker_title()
        ))
    }

    pub fn accepted_gap(self, report: &Report) -> anyhow::Result<()> {
        let names = self.case.names;
        let mut line = "The gap stays unpublished".to_owned();
        if let Some(rows) = report.rows {
            line += &format!(": at most {} of {}", quantity(rows, "row"), names.listed());
        }
        if report.numbers.iter().any(|table| table.without_row > 0) {
            line += ", and the deleted rows";
        }
        if names.messages {
            line += ", and events of walpost.emit or message_prefixes";
        }
        self.setup.say(&format!("{line}."))?;
        if let Some(lsn) = report.consistent_point {
            self.setup.say(&format!(
                "`walpost run` goes on with events after WAL position {lsn}."
            ))?;
        }
        Ok(())
    }

    /// Prints what else may keep a publisher from running.
    pub fn closing_notes(self) -> anyhow::Result<()> {
        if let Some(note) = self.describe_new_transactional_id() {
            self.setup.say(&note)?;
        }
        if self.case.facts.state.halt().is_some() {
            tracing::warn!(
                "the publisher is stopped at an event: `walpost status` shows why, and `walpost resume` lets it go on after the repair"
            );
        }
        Ok(())
    }

    /// Returns a note if the transactional id changes.
    ///
    /// The default transactional id depends on the cluster and the database, and Kafka's ACLs may name the former one.
    fn describe_new_transactional_id(self) -> Option<String> {
        let (config, facts) = (self.config, self.case.facts);
        let record = facts.state.record()?;
        let old = config.transactional_id(
            record.system_identifier.as_ref()?,
            record.database.as_ref()?,
        );
        let new = config.transactional_id(&facts.server.system_identifier, &facts.database);
        (config.delivery.is_exactly_once() && new != old).then(|| {
            format!(
                "The transactional id changes from {old} to {new}. If Kafka's ACLs name the id, nothing is published until they \
                 allow the new one: `walpost check` tests that, and prints the command. `delivery.transactional_id` sets an id \
                 that does not depend on the server."
            )
        })
    }
}

/// Says why a resumed slot needs no backfill. `replaced`: the former tables whose rows it may lack nevertheless.
pub(super) fn describe_resumed_slot(replaced: &[ReplacedTable]) -> String {
    let rows = if replaced.is_empty() {
        "every row of the gap"
    } else {
        "the gap's rows of the current tables"
    };
    format!(
        "the slot has {rows}, and delivers its events in commit order, also those that no table has"
    )
}

/// Says where the backfill of each table starts.
pub(super) fn describe_starts(
    case: Case<'_>,
    horizons: &Horizons,
    tables: &[RequestedTable<'_>],
) -> String {
    let describe = |table: &RequestedTable<'_>| {
        let mut start = describe_start(case, horizons, table.request.since);
        if table.reader.shape().mapping.unsent.is_some() && !table.request.reason.is_chosen() {
            start += match table.request.since.transaction {
                Some(_) => ", beginning at an unsent or a new row",
                None => ", beginning at an unsent row",
            };
        }
        format!("{} {start}", table.request.outbox)
    };
    Vec::from_iter(tables.iter().map(describe)).join(", ")
}

/// A start with both a time and a transaction is the `--since TIME` of the operator, lowered to include unpublished rows.
fn describe_start(case: Case<'_>, horizons: &Horizons, start: BackfillStart) -> String {
    match (start.time, start.transaction) {
        (None, None) => "from its first row".into(),
        (Some(time), None) => format!("since {}", in_utc(time)),
        (Some(time), Some(_)) if case.has_gap() => {
            format!("since {}, and the rows of the gap", in_utc(time))
        }
        (Some(time), Some(_)) => format!(
            "since {}, and the rows that the slot still holds",
            in_utc(time)
        ),
        (None, Some(xid)) => match &horizons.of_backfill {
            Some(DatedHorizon {
                horizon,
                time_before,
            }) if horizon.xid == xid => {
                format!(
                    "since {} (WAL position {})",
                    in_utc(*time_before),
                    horizon.lsn
                )
            }
            _ => "from where the interrupted attempt began".into(),
        },
    }
}
