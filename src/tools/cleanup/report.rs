//! The result of `walpost cleanup` for one table, as JSON and as lines for people.

use jiff::Timestamp;
use serde::Serialize;

use super::Options;
use crate::{
    config::Outbox,
    core::wal::position::Lsn,
    postgres::outbox::cleanup::{PassOutcome, RowCounts, SlotPosition, hold::Hold, vacuum::Advice},
};

/// The result for one table. Its JSON is that of the command.
#[derive(Serialize)]
pub struct TableReport {
    outbox: String,
    mode: &'static str,
    /// After a dry run, the rows that would be removed.
    removed_rows: u64,
    /// `null` if the table is too large to be counted each time. `--dry-run` always counts it.
    kept: Option<RemainingRows>,
    /// The rows that committed below it were published long enough ago. `null` if no row may be removed.
    horizon: Option<SlotHorizon>,
    /// The slot that keeps rows from being removed, or the slowest of several.
    held_back_by: Option<String>,
    /// What keeps published rows in the table beyond `keep`, and the fix.
    held_back: Option<String>,
    /// Removable rows are left.
    pub more: bool,
    dead_rows: u64,
    fix: Option<String>,
    #[serde(skip)]
    advice: Option<Advice>,
    #[serde(skip)]
    hold: Option<Hold>,
    /// The table's mapping also applies to the events of `walpost.emit`, which have no row.
    #[serde(skip)]
    has_messages: bool,
}

/// The rows that are left, by the reason. Each is counted once.
#[derive(Serialize)]
pub struct RemainingRows {
    with_letter: u64,
    not_old_enough: u64,
    before_slot: u64,
    locked: u64,
    /// These may be removed, but the pass ended early or was of the other kind, or a trigger kept them.
    removable: u64,
    /// These do not meet the condition in `where`.
    #[serde(skip_serializing_if = "is_zero")]
    no_event: u64,
    /// These meet it, but `cleanup.where_is_constant` is not set.
    #[serde(skip_serializing_if = "is_zero")]
    where_not_constant: u64,
    /// These are not marked as sent, whatever their age.
    #[serde(skip_serializing_if = "is_zero")]
    unsent: u64,
}

fn is_zero(rows: &u64) -> bool {
    *rows == 0
}

impl RemainingRows {
    /// `kept` was counted after the pass, or in its place in a dry run.
    pub fn new(mut kept: RowCounts, pass: &PassOutcome, options: &Options) -> RemainingRows {
        let targeted = if options.before_slot {
            &mut kept.before_slot
        } else {
            &mut kept.removable
        };
        let locked = pass.locked.min(*targeted);
        *targeted -= if options.dry_run {
            pass.removed
        } else {
            locked
        };
        RemainingRows {
            with_letter: kept.with_letter,
            not_old_enough: kept.not_old_enough,
            before_slot: kept.before_slot,
            locked,
            removable: kept.removable,
            no_event: kept.no_event,
            where_not_constant: kept.where_not_constant,
            unsent: kept.unsent,
        }
    }
}

#[derive(Serialize)]
struct SlotHorizon {
    lsn: Lsn,
    at: Timestamp,
}

impl TableReport {
    pub fn new(
        outbox: &Outbox,
        pass: PassOutcome,
        kept: Option<RemainingRows>,
        horizon: &[SlotPosition],
        dead_rows: u64,
        advice: Option<Advice>,
    ) -> TableReport {
        let slowest = horizon.first();
        let held_back_by = match &pass.hold {
            // Two slots can have the same horizon, and the first may be the caller's own.
            Some(Hold::OtherSlot(slot)) => Some(slot),
            _ => slowest
                .filter(|slot| slot.at.is_none() || horizon.len() > 1)
                .map(|slot| &slot.slot),
        };
        TableReport {
            outbox: outbox.table.to_string(),
            mode: "delete",
            removed_rows: pass.removed,
            kept,
            horizon: slowest
                .and_then(|slot| slot.at)
                .map(|(lsn, at)| SlotHorizon { lsn, at }),
            held_back_by: held_back_by.cloned(),
            held_back: pass.hold.as_ref().map(Hold::to_string),
            more: pass.is_incomplete,
            dead_rows,
            fix: advice.as_ref().map(|advice| advice.fix.clone()),
            advice,
            hold: pass.hold,
            has_messages: outbox.takes_messages(),
        }
    }

    /// Returns the report as lines for people.
    pub fn lines(&self, options: &Options) -> Vec<String> {
        let verb = if options.dry_run {
            "would remove"
        } else {
            "removed"
        };
        let kept = self.kept.as_ref().map(|kept| {
            [
                (kept.not_old_enough, "not published long enough"),
                (
                    kept.unsent,
                    "unsent (they stay until they are marked as sent)",
                ),
                (kept.with_letter, "with an open dead letter"),
                (
                    kept.before_slot,
                    "from before the slot (`walpost cleanup --before-slot` removes them)",
                ),
                (kept.locked, "locked by others"),
                (kept.removable, "that the next pass may remove"),
                (kept.no_event, "that are no events (`where`)"),
                (
                    kept.where_not_constant,
                    "that may meet `where` only since an UPDATE",
                ),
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
        let mut lines = vec![format!(
            "{}: {verb} {} rows; {kept}",
            self.outbox, self.removed_rows
        )];
        if options.before_slot && options.dry_run && self.removed_rows > 0 {
            lines.push(
                "these rows are from before the slot: walpost may not have published them, and `keep` does not apply".into(),
            );
        }
        let is_unfinished = options.before_slot
            && (self.kept.as_ref()).is_some_and(|kept| kept.before_slot > 0 && !self.more);
        if is_unfinished {
            lines.push(
                "rows from before the slot go only after every slot has passed them: let `walpost run` catch up, then run this again".into(),
            );
        }
        if let Some(hold) = self.hold.as_ref().filter(|_| has_rows) {
            lines.push(hold.to_string());
        } else if self.horizon.is_none() && has_rows && !options.before_slot {
            lines.push(match &self.held_back_by {
                Some(slot) => format!("slot {slot} holds them back: none of its recorded positions is older than `keep` yet; positions are recorded once a minute"),
                None => "no slot publishes this table".into(),
            });
        }
        if let Some(Advice { why, fix }) = &self.advice {
            lines.push(format!(
                "{} removed rows still take space, as {why}: {fix}",
                self.dead_rows
            ));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_that_is_left_is_counted_once() {
        let kept = RowCounts {
            removable: 5,
            before_slot: 3,
            ..RowCounts::default()
        };
        let left = |before_slot, removed, locked, dry_run| {
            let pass = PassOutcome {
                removed,
                locked,
                ..PassOutcome::default()
            };
            let options = Options {
                table: None,
                dry_run,
                before_slot,
                within: None,
            };
            let remaining = RemainingRows::new(kept, &pass, &options);
            (remaining.removable, remaining.before_slot, remaining.locked)
        };
        assert_eq!(left(false, 5, 0, true), (0, 3, 0));
        assert_eq!(left(true, 2, 0, true), (5, 1, 0));
        assert_eq!(left(false, 9, 2, false), (3, 3, 2));
        assert_eq!(left(true, 9, 4, false), (5, 0, 3));
    }
}
