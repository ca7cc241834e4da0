//! `walpost cleanup`: removes rows of the outbox tables that were published long enough ago.
//!
//! [`Cleaner`] runs the statements of `sql/queries/cleanup/`, which prove that a row is published. The publisher's
//! background task, `pipeline/cleanup.rs`, uses it too.

mod report;

use std::{sync::Arc, time::Duration};

use serde_json::json;
use tokio::time::Instant;
use tokio_postgres::Client;

use self::report::{RemainingRows, TableReport};
use super::slot::Say;
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::{Config, Mode, Outbox, mappings},
    core::record::mapping::Mapping,
    os::{env::Env, shutdown::Shutdown},
    postgres::{
        client::{conninfo::ConnInfo, quote::table, sql},
        outbox::{
            cleanup::{Cleaner, CleanupTarget, Limits, Pace, PassOutcome, ShownRows, vacuum},
            reader::Reader,
            sent::coverage::refuse_unsent_before_slot,
        },
        slot::{
            bookkeeping, diagnosis::health, facts::Names, health::unmoved, query::query_facts,
            timeline::History,
        },
    },
    stop,
};

const APPLICATION: &str = "walpost:cleanup";

/// The remaining rows of a table stay uncounted if that takes longer.
const COUNT_WITHIN: Duration = Duration::from_secs(10);

pub struct Options {
    /// `None` selects all outbox tables.
    pub table: Option<TableName>,
    pub dry_run: bool,
    /// Removes the rows from before the slot instead, which walpost may not have published.
    pub before_slot: bool,
    /// The time after which no further batch begins.
    pub within: Option<Duration>,
}

pub struct Report {
    pub slot: String,
    /// A table that another process is cleaning up is left out.
    pub tables: Vec<TableReport>,
    /// A signal came or the time ran out, and removable rows are left.
    pub is_interrupted: bool,
}

/// Cleans up one table after another, and says the result of each. Before it removes rows from before
/// the slot, it calls `confirm` with the table's name and their number.
pub async fn cleanup(
    config: &Config,
    env: &Env,
    options: &Options,
    confirm: impl Fn(&str, u64) -> anyhow::Result<bool>,
    say: Say,
) -> anyhow::Result<Report> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let outboxes = select_outboxes(config, &names, options)?;
    let client = sql::connect(&info, APPLICATION).await?;
    let mut facts = query_facts(&client, &names, &info.user).await?;
    History::complete_or_warn(&info, &mut facts).await;
    health(&facts, &names)?;
    unmoved(&facts, &names)?;
    let shared = Reader::connect(&info, APPLICATION).await?;
    let mut cleaners = Vec::new();
    // No row is removed before every table has passed its checks.
    for (outbox, mapping) in &outboxes {
        let reader = Reader::describe_on(shared.clone(), &info, mapping).await?;
        let cleaner = Cleaner::new(
            reader.giving_up(options.dry_run),
            outbox.columns.event_id.as_deref(),
            Limits::of(config, outbox),
        )
        .await?;
        cleaner.check().await?;
        if options.before_slot {
            refuse_unsent_before_slot(&cleaner).await?;
        }
        cleaners.push((outbox, cleaner));
    }
    let run = CleanupRun {
        client: &client,
        slot: &names.slot,
        options,
        shutdown: Shutdown::on_signals()?,
        deadline: options.within.map(|within| Instant::now() + within),
    };
    let mut tables = Vec::new();
    for (outbox, cleaner) in &cleaners {
        let Some(report) = run.clean_table(outbox, cleaner, &confirm).await? else {
            let name = table(&outbox.table);
            say(&format!(
                "{name} is being cleaned up by another walpost; nothing to do"
            ))?;
            continue;
        };
        for line in report.lines(options) {
            say(&line)?;
        }
        tables.push(report);
    }
    Ok(Report {
        slot: names.slot.clone(),
        is_interrupted: tables.iter().any(|report| report.more) && run.must_stop(),
        tables,
    })
}

/// Returns the tables to clean up, each with its mapping. Refuses if clean-up is switched off.
fn select_outboxes<'a>(
    config: &'a Config,
    names: &Names,
    options: &Options,
) -> Result<Vec<(&'a Outbox, Arc<Mapping>)>, Stop> {
    if config.cleanup.mode == Mode::None {
        return Err(stop!(
            Exit::Usage,
            "cleanup is switched off: set `cleanup.mode = \"delete\"` to let walpost remove published rows"
        ));
    }
    let mut outboxes = Vec::from_iter(config.outbox.iter().zip(mappings(config)?));
    let Some(wanted) = &options.table else {
        return Ok(outboxes);
    };
    outboxes.retain(|(outbox, _)| outbox.table == *wanted);
    if outboxes.is_empty() {
        return Err(stop!(
            Exit::Usage,
            "table {} is not an outbox table of this configuration, which has {}",
            table(wanted),
            names.listed()
        ));
    }
    Ok(outboxes)
}

/// What the tables of one command share.
struct CleanupRun<'a> {
    client: &'a Client,
    slot: &'a str,
    options: &'a Options,
    shutdown: Shutdown,
    deadline: Option<Instant>,
}

impl CleanupRun<'_> {
    fn must_stop(&self) -> bool {
        self.shutdown.requested.is_cancelled()
            || self
                .deadline
                .is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Makes one pass over a table. Returns `None` if another process has the table's clean-up lock.
    async fn clean_table(
        &self,
        outbox: &Outbox,
        cleaner: &Cleaner,
        confirm: impl Fn(&str, u64) -> anyhow::Result<bool>,
    ) -> anyhow::Result<Option<TableReport>> {
        let Options {
            dry_run,
            before_slot,
            ..
        } = *self.options;
        // The previous table is done, and the operator may take long to confirm this one.
        cleaner.unlock_all().await?;
        let name = table(&outbox.table);
        let (pass, counts) = if dry_run {
            let counts = cleaner.count(None).await?;
            let all = counts.unwrap_or_default();
            let pass = PassOutcome {
                removed: if before_slot {
                    all.before_slot_passed
                } else {
                    all.removable
                },
                hold: cleaner.find_hold(self.slot).await?,
                ..PassOutcome::default()
            };
            (pass, counts)
        } else {
            let shown = if before_slot {
                Some(self.ask(outbox, cleaner, confirm).await?)
            } else {
                None
            };
            let target = shown
                .as_ref()
                .map_or(CleanupTarget::Published, CleanupTarget::BeforeSlot);
            if !cleaner.try_lock().await? {
                return Ok(None);
            }
            let pace = || {
                if self.must_stop() {
                    Pace::Stop
                } else {
                    Pace::Normal
                }
            };
            let pass = cleaner.pass(target, self.slot, &pace).await?;
            (pass, cleaner.count(Some(COUNT_WITHIN)).await?)
        };
        let dead_rows = cleaner.size().await?.dead_rows;
        let advice = vacuum::advice(self.client, &name, dead_rows).await?;
        let remaining = counts.map(|counts| RemainingRows::new(counts, &pass, self.options));
        let horizon = cleaner.slot_positions().await?;
        let report = TableReport::new(outbox, pass, remaining, &horizon, dead_rows, advice);
        Ok(Some(report))
    }

    /// Counts the rows from before the slot, and fails unless the operator gives them up.
    async fn ask(
        &self,
        outbox: &Outbox,
        cleaner: &Cleaner,
        confirm: impl Fn(&str, u64) -> anyhow::Result<bool>,
    ) -> anyhow::Result<ShownRows> {
        let name = table(&outbox.table);
        let shown = cleaner.count_before_slot().await?;
        // A gap may have been accepted since the first test, while an earlier table waited for its answer.
        refuse_unsent_before_slot(cleaner).await?;
        if !confirm(&name, shown.rows)? {
            return Err(stop!(Exit::Error, "nothing was removed from {name}").into());
        }
        let detail = json!({"outbox": outbox.table.to_string(), "rows": shown.rows});
        bookkeeping::audit(self.client, "cleanup-before-slot", &detail).await?;
        Ok(shown)
    }
}
