//! `walpost cleanup`: removes rows of the outbox tables that were published long enough ago.

use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use super::output::{Out, agreed};
use crate::{
    base::error::Exit,
    cli,
    config::{Config, Mode, Outbox, mappings},
    core::wal::position::Lsn,
    os::{env::Env, shutdown::Shutdown},
    postgres::{
        client::{conninfo::ConnInfo, quote::table, sql},
        outbox::{
            cleanup::{
                Cleaner, Go, Kept, Pass, Passed, Which,
                hold::Hold,
                limits,
                vacuum::{self, Advice},
            },
            reader::Reader,
            sent::left_out::refuse_unsent_before_slot,
        },
        slot::{
            bookkeeping, diagnosis::health, facts::Names, health::unmoved, query::query_facts,
            timeline::History,
        },
    },
    stop,
};

const APPLICATION: &str = "walpost:cleanup";

/// What is left of a table that takes longer is not counted.
const COUNT_WITHIN: Duration = Duration::from_secs(10);

pub async fn cleanup(config: &Config, env: &Env, options: &cli::Cleanup) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(options.json);
    if config.cleanup.mode == Mode::None {
        return Err(stop!(
            Exit::Usage,
            "cleanup is switched off: set `cleanup.mode = \"delete\"` to let walpost remove published rows"
        )
        .into());
    }
    let is_wanted = |outbox: &Outbox| {
        options
            .table
            .as_ref()
            .is_none_or(|wanted| outbox.table == *wanted)
    };
    let mappings = mappings(config)?;
    let wanted: Vec<_> = config
        .outbox
        .iter()
        .zip(&mappings)
        .filter(|(o, _)| is_wanted(o))
        .collect();
    if let (Some(wanted), true) = (&options.table, wanted.is_empty()) {
        return Err(stop!(
            Exit::Usage,
            "table {} is not an outbox table of this configuration, which has {}",
            table(wanted),
            names.listed()
        )
        .into());
    }
    let client = sql::connect(&info, APPLICATION).await?;
    let mut facts = query_facts(&client, &names, &info.user).await?;
    History::complete_or_warn(&info, &mut facts).await;
    health(&facts, &names)?;
    unmoved(&facts, &names)?;
    let shared = Reader::connect(&info, APPLICATION).await?;
    let mut cleaners = Vec::new();
    // Nothing goes before everything is known to be right.
    for (outbox, mapping) in wanted {
        let reader = Reader::describe_on(shared.clone(), &info, mapping).await?;
        let cleaner = Cleaner::new(
            reader.giving_up(options.dry_run),
            outbox.columns.event_id.as_deref(),
            limits(config, outbox),
        )
        .await?;
        cleaner.check().await?;
        if options.before_slot {
            refuse_unsent_before_slot(&cleaner).await?;
        }
        cleaners.push((outbox, cleaner));
    }
    let shutdown = Shutdown::on_signals()?;
    let deadline = options.within.map(|within| Instant::now() + within);
    let is_over = || {
        shutdown.requested.is_cancelled()
            || deadline.is_some_and(|deadline| Instant::now() >= deadline)
    };
    let go = || match is_over() {
        true => Go::Never,
        false => Go::Now,
    };
    let mut cleaned = Vec::new();
    for (outbox, cleaner) in &cleaners {
        // The table before this one is done, and the operator may take long to answer.
        cleaner.unlock_all().await?;
        let name = table(&outbox.table);
        let (mut pass, mut kept) = (Pass::default(), None);
        let which = match options.before_slot {
            true => Which::BeforeSlot,
            false => Which::Published,
        };
        if options.dry_run || options.before_slot {
            kept = cleaner.count(None).await?;
        }
        let rows = kept.map(|kept| match which {
            Which::Published => kept.removable,
            Which::BeforeSlot => kept.before_slot_passed,
        });
        if options.dry_run {
            pass.removed = rows.unwrap_or_default();
            pass.hold = cleaner.hold(&names.slot).await?;
        } else {
            if let Some(rows) = rows {
                let question = format!(
                    "{name} has {rows} rows that walpost may not have published. Remove them for good?"
                );
                let unasked = "walpost cleanup --before-slot --yes";
                if !options.yes && !agreed(&question, "the table's name", &name, unasked)? {
                    return Err(stop!(Exit::Error, "nothing was removed from {name}").into());
                }
                let detail = json!({"outbox": outbox.table.to_string(), "rows": rows});
                bookkeeping::audit(&client, "cleanup-before-slot", &detail).await?;
            }
            if !cleaner.lock().await? {
                out.print_line(&format!(
                    "{name} is being cleaned up by another walpost; nothing to do"
                ))?;
                continue;
            }
            pass = cleaner.pass(which, &names.slot, &go).await?;
            kept = cleaner.count(Some(COUNT_WITHIN)).await?;
        }
        let dead_rows = cleaner.size().await?.dead_rows;
        let advice = vacuum::advice(&client, &name, dead_rows).await?;
        let kept = kept.map(|kept| Stays::of(kept, which, &pass, options.dry_run));
        let one = Cleaned::of(
            outbox,
            pass,
            kept,
            &cleaner.horizon().await?,
            dead_rows,
            advice,
        );
        one.print_line(out, options)?;
        cleaned.push(one);
    }
    let more = cleaned.iter().any(|one| one.more);
    out.object(&json!({"slot": names.slot, "outboxes": cleaned}))?;
    Ok(match more && is_over() {
        true => Exit::Grace,
        false => Exit::Done,
    })
}

/// What `--json` prints of a table.
#[derive(Serialize)]
struct Cleaned {
    outbox: String,
    mode: &'static str,
    /// Of a dry run: that would be removed.
    removed_rows: u64,
    /// `null`: the table is too large to be counted each time; `--dry-run` counts it.
    kept: Option<Stays>,
    /// What committed below it was published long enough ago; `null`: no row may go.
    horizon: Option<SlotHorizon>,
    /// The slot that keeps rows from being removed, or the slowest of several.
    held_back_by: Option<String>,
    /// What keeps published rows in the table beyond `keep`, and the fix.
    held_back: Option<String>,
    /// Rows are left that could go.
    more: bool,
    dead_rows: u64,
    fix: Option<String>,
    #[serde(skip)]
    advice: Option<Advice>,
    #[serde(skip)]
    hold: Option<Hold>,
    /// Events without a row are mapped like its rows.
    #[serde(skip)]
    has_messages: bool,
}

/// Each row that is left is counted once.
#[derive(Serialize)]
struct Stays {
    with_letter: u64,
    not_old_enough: u64,
    before_slot: u64,
    locked: u64,
    /// They may go, but the pass ended early, was of the other kind, or a trigger kept them.
    removable: u64,
    /// They don't meet `where`.
    #[serde(skip_serializing_if = "is_zero")]
    no_event: u64,
}

fn is_zero(rows: &u64) -> bool {
    *rows == 0
}

impl Stays {
    /// `kept` was counted after the pass, or in its place in a dry run.
    fn of(mut kept: Kept, which: Which, pass: &Pass, is_dry_run: bool) -> Stays {
        let meant = match which {
            Which::Published => &mut kept.removable,
            Which::BeforeSlot => &mut kept.before_slot,
        };
        let locked = pass.locked.min(*meant);
        *meant -= if is_dry_run { pass.removed } else { locked };
        Stays {
            with_letter: kept.with_letter,
            not_old_enough: kept.not_old_enough,
            before_slot: kept.before_slot,
            locked,
            removable: kept.removable,
            no_event: kept.no_event,
        }
    }
}

#[derive(Serialize)]
struct SlotHorizon {
    lsn: Lsn,
    at: Timestamp,
}

impl Cleaned {
    fn of(
        outbox: &Outbox,
        pass: Pass,
        kept: Option<Stays>,
        horizon: &[Passed],
        dead_rows: u64,
        advice: Option<Advice>,
    ) -> Cleaned {
        let slowest = horizon.first();
        let held_back_by = match &pass.hold {
            // Two slots can have the same horizon, and the first may be the caller's own.
            Some(Hold::OtherSlot(slot)) => Some(slot),
            _ => slowest
                .filter(|slot| slot.at.is_none() || horizon.len() > 1)
                .map(|slot| &slot.slot),
        };
        Cleaned {
            outbox: outbox.table.to_string(),
            mode: "delete",
            removed_rows: pass.removed,
            kept,
            horizon: slowest
                .and_then(|slot| slot.at)
                .map(|(lsn, at)| SlotHorizon { lsn, at }),
            held_back_by: held_back_by.cloned(),
            held_back: pass.hold.as_ref().map(Hold::to_string),
            more: pass.more,
            dead_rows,
            fix: advice.as_ref().map(|advice| advice.fix.clone()),
            advice,
            hold: pass.hold,
            has_messages: outbox.takes_messages(),
        }
    }

    fn print_line(&self, out: Out, options: &cli::Cleanup) -> anyhow::Result<()> {
        let verb = match options.dry_run {
            true => "would remove",
            false => "removed",
        };
        let kept = self.kept.as_ref().map(|kept| {
            [
                (kept.not_old_enough, "not published long enough"),
                (kept.with_letter, "with an open dead letter"),
                (
                    kept.before_slot,
                    "from before the slot (`walpost cleanup --before-slot` removes them)",
                ),
                (kept.locked, "locked by others"),
                (kept.removable, "that the next pass may remove"),
                (kept.no_event, "that are no events (`where`)"),
            ]
            .into_iter()
            .filter(|(rows, _)| *rows > 0)
            .map(|(rows, why)| format!("{rows} {why}"))
            .collect::<Vec<_>>()
        });
        let has_rows = kept.as_ref().is_none_or(|kept| !kept.is_empty());
        let kept = match kept {
            None => "what is left was not counted".to_owned(),
            Some(_) if !has_rows && self.has_messages => {
                "no row is left, and events of walpost.emit have none".into()
            }
            Some(_) if !has_rows => "no row is left".into(),
            Some(kept) => format!("left: {}", kept.join(", ")),
        };
        out.print_line(&format!(
            "{}: {verb} {} rows; {kept}",
            self.outbox, self.removed_rows
        ))?;
        let is_unfinished = options.before_slot
            && (self.kept.as_ref()).is_some_and(|kept| kept.before_slot > 0 && !self.more);
        if is_unfinished {
            out.print_line(
                "rows from before the slot go only after every slot has passed them: let `walpost run` catch up, then run this again",
            )?;
        }
        if let Some(hold) = self.hold.as_ref().filter(|_| has_rows) {
            out.print_line(&hold.to_string())?;
        } else if self.horizon.is_none() && has_rows && !options.before_slot {
            out.print_line(&match &self.held_back_by {
                Some(slot) => format!("slot {slot} holds them back: none of its recorded positions is older than `keep` yet; positions are recorded once a minute"),
                None => "no slot publishes this table".into(),
            })?;
        }
        if let Some(Advice { why, fix }) = &self.advice {
            out.print_line(&format!(
                "{} removed rows still take space, as {why}: {fix}",
                self.dead_rows
            ))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_that_is_left_is_counted_once() {
        let kept = Kept {
            removable: 5,
            before_slot: 3,
            ..Kept::default()
        };
        let left = |which, removed, locked, is_dry_run| {
            let pass = Pass {
                removed,
                locked,
                ..Pass::default()
            };
            let stays = Stays::of(kept, which, &pass, is_dry_run);
            (stays.removable, stays.before_slot, stays.locked)
        };
        assert_eq!(left(Which::Published, 5, 0, true), (0, 3, 0));
        assert_eq!(left(Which::BeforeSlot, 2, 0, true), (5, 1, 0));
        assert_eq!(left(Which::Published, 9, 2, false), (3, 3, 2));
        assert_eq!(left(Which::BeforeSlot, 9, 4, false), (5, 0, 3));
    }
}
