//! The costs that several commands share, and the facts behind them.

use super::{Cost, CostKind, recover::Inspection};
use crate::{
    dead_letters::operator::LetterOrder,
    os::terminal::quantity,
    postgres::{
        admin::slot_contents::SlotContents,
        outbox::old_rows::OldRows,
        slot::{
            diagnosis::health,
            facts::{Names, SlotFacts},
            health::{OWN_SLOT, unmoved},
            outboxes::{are_left_out_gone, former_tables, left_out},
        },
    },
};

/// What a plan needs besides the [`SlotFacts`]. A command reads only the parts that its plan uses.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// `None`: the slot is in use, or cannot be decoded.
    pub contents: Option<SlotContents>,
    /// What a copy of the slot has shown.
    pub inspection: Inspection,
    /// The name of the recorded publication, if the configuration has another one.
    pub former_publication: Option<String>,
    /// The publication still has a table that the slot publishes and the configuration lacks.
    pub has_former_table: bool,
    /// The tables whose rows may share a value of `order_by`.
    pub tables_with_ties: Vec<String>,
    pub letters: LetterOrder,
    /// Tables whose chosen rows may begin before the slot, after clean-up has removed rows.
    pub old_rows: Vec<OldRows>,
    /// Replaced tables that have, or may have, the only copy of due rows.
    pub replaced: Vec<ReplacedTable>,
}

/// A recorded table whose name another one has taken.
#[derive(Clone, Debug)]
pub struct ReplacedTable {
    /// That name.
    pub outbox: String,
    /// Its own name now, if it exists.
    pub former: Option<String>,
    pub stranded: StrandedRows,
}

/// The due rows of a replaced table that neither the slot nor its successor has.
#[derive(Clone, Debug)]
pub enum StrandedRows {
    Found {
        /// At least this many.
        rows: u64,
        /// The statement that copies them into the successor, if their start was found in time.
        copy: Option<String>,
        /// Without a backfill, only their `xmin` makes the rows due, and an UPDATE renews that.
        has_backfill: bool,
    },
    /// Why they could not be looked for.
    Unchecked(String),
}

/// A recorded table with a name that the configuration lacks, while its recorded name is free.
#[derive(Clone, Debug)]
pub struct RenamedTable {
    pub outbox: String,
    pub new_name: String,
    /// The waiting events that were written under the new name. `None`: the slot cannot show all that is unpublished.
    pub events: Option<u64>,
}

/// Returns the facts as they are once the publication is accepted.
pub(super) fn accepted(facts: &SlotFacts) -> SlotFacts {
    let mut facts = facts.clone();
    let fingerprint = facts.fingerprint();
    facts.state.accept_publication(fingerprint);
    facts
}

/// Whether a publisher could read the slot once the publication is accepted.
pub(super) fn is_readable_if_accepted(facts: &SlotFacts, names: &Names) -> bool {
    let facts = accepted(facts);
    health(&facts, names).is_ok() && unmoved(&facts, names).is_ok()
}

/// The slot stops publishing the tables that the configuration lacks. That is meant if they are
/// drained, unless the configuration looks like that of another service.
pub(super) fn tables_left_out(facts: &SlotFacts, names: &Names, survey: &Survey) -> Option<Cost> {
    let former = former_tables(facts, names);
    let tables = left_out(&former)?;
    let left = former.iter().filter(|table| !table.is_replaced);
    let contents = survey.contents.as_ref();
    let events = contents.map_or(0, |contents| contents.rows_of(left.map(|table| table.oid)));
    let record = facts.state.record()?;
    let has_common_table = facts.oids().any(|oid| record.has_table(oid))
        || former.iter().any(|table| table.is_replaced);
    let is_in_use = facts.holder.is_some() || (survey.has_former_table && !has_common_table);
    let mut what = format!("slot {} would no longer publish {tables}", names.slot);
    if events > 0 {
        what += &format!(", and holds {events} unpublished events of it");
    }
    let way = if are_left_out_gone(&former) {
        if events == 0
            && contents.is_none_or(|contents| contents.is_partial)
            && facts.slot.is_some()
        {
            what += ", and may hold unpublished events of it";
            let way = facts
                .holder
                .as_ref()
                .map(|_| "First stop the publisher".to_owned());
            return Some(Cost::new(CostKind::Unchecked, what).instead(way));
        }
        (events > 0).then(|| RECREATE_TABLE.to_owned())
    } else {
        let is_listed = former
            .iter()
            .any(|table| table.is_listed() && !table.is_replaced);
        let then = if survey.has_former_table && !is_listed && !has_common_table {
            "stop its publisher, and drop the table, because the publication cannot leave it out"
        } else if survey.has_former_table && !is_listed {
            "and stop its publisher"
        } else {
            "stop its publisher, and remove the table from the publication"
        };
        (events > 0 || is_in_use).then(|| format!("{OWN_SLOT}. Otherwise first drain the slot with a configuration that has {tables}, {then}"))
    };
    Some(Cost::new(CostKind::Tables, what).instead(way))
}

/// The stream has the events of a dropped table under its name, so any table with that name and those columns will do.
const RECREATE_TABLE: &str = "To publish them first, create the table again, add it to the publication and to the configuration, run \
    `walpost recover`, start the publisher, and run `walpost drain`. Then remove its `[[outbox]]`, and follow `walpost status`";

/// Recording the successor of a replaced table gives up the due rows that only the replaced one has.
pub(super) fn stranded_rows(survey: &Survey) -> impl Iterator<Item = Cost> {
    survey.replaced.iter().map(|ReplacedTable { outbox, former, stranded }| {
        let former = match former {
            Some(former) => format!("{former}, the former {outbox},"),
            None => format!("the former {outbox}"),
        };
        match stranded {
            StrandedRows::Found { rows, copy, has_backfill } => {
                let what = format!(
                    "events may be lost: {former} has at least {} due for publishing that neither the slot nor the new table has",
                    quantity(*rows, "row")
                );
                let copy = copy.as_ref().map(|sql| format!(" with `{sql}`"));
                let doubt = if *has_backfill {
                    ""
                } else {
                    "Rows that were updated or rewritten can look due, so none is missing if `walpost drain` ended with 0 after the last \
                     insert into that table. "
                };
                let way = format!(
                    "{doubt}To publish them first, make sure that {outbox} continues the former table's values of `order_by` (`walpost docs \
                     recovery`), copy them into it{}, and repeat this command",
                    copy.unwrap_or_default()
                );
                Cost::new(CostKind::Events, what).instead(way)
            }
            StrandedRows::Unchecked(why) => {
                let what = format!("cannot check whether {former} had the only copy of unpublished rows: {why}");
                Cost::new(CostKind::Unchecked, what)
            }
        }
    })
}

/// Returns how to publish the events that only the `former` publication can decode. `command` then changes to the new one.
pub(super) fn drain_former_publication(former: &str, command: &str) -> String {
    format!(
        "To publish them first, set `postgres.publication` back to {former}, start the publisher, and run `walpost drain`. Then stop \
         it, and run `walpost {command}` with the new name"
    )
}

/// The requests for tables that the configuration lacks are deleted.
pub(super) fn backfills_left_out(facts: &SlotFacts, names: &Names) -> Option<Cost> {
    let mut tables = Vec::from_iter(facts.unfinished().map(|request| request.outbox.as_str()));
    tables.retain(|name| !names.tables.iter().any(|outbox| outbox.table.is(name)));
    let what = format!("the backfill of {} stays unfinished", tables.join(", "));
    (!tables.is_empty()).then(|| Cost::new(CostKind::Events, what))
}

/// The requested rows may be of any age.
pub(super) fn chosen_rows(names: &Names, survey: &Survey) -> Vec<Cost> {
    let mut costs = Vec::new();
    for OldRows { table, condition } in &survey.old_rows {
        let (holds, has) = if condition.is_some() {
            ("holds", "has")
        } else {
            ("may hold", "may have")
        };
        let what = format!(
            "{table} {holds} rows from before the slot, and clean-up {has} removed newer ones. If such a row is published, an old event \
             can become the last record of its key"
        );
        let way = condition.as_ref().map(|condition| {
            format!(
                "Remove the old rows with `walpost cleanup --before-slot`, or begin after them: see `walpost docs cleanup`. Without a \
                 working slot, delete the rows with {condition} yourself"
            )
        });
        costs.push(Cost::new(CostKind::Order, what).instead(way));
    }
    // The dead letter of an event without a row has no value of `order_by` either.
    if survey.letters.has_unranked && !names.messages {
        let what = "open dead letters have no value of `order_by`, so older rows of their keys would be published after them";
        costs.push(Cost::new(CostKind::Order, what.into()).instead(CLOSE_LETTERS.to_owned()));
    }
    costs
}

/// The command ends a backfill, or the repeat that follows it. Dead letters then keep their order
/// by their values of `order_by` alone.
pub(super) fn interrupted_repeat(facts: &SlotFacts, survey: &Survey) -> Option<Cost> {
    let is_repeating = facts.to_publish().is_some() || facts.repeats_to().is_some();
    let what = "open dead letters of one key have the same value of `order_by`, and can change their order if the backfill is interrupted";
    let cost = Cost::new(CostKind::Order, what.into()).instead(CLOSE_LETTERS.to_owned());
    (is_repeating && survey.letters.has_ties).then_some(cost)
}

pub(super) const CLOSE_LETTERS: &str =
    "First have those published or ignored that `walpost dead-letters list` shows";
