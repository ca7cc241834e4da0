//! The costs that several commands share, and the facts behind them.

use super::{Cost, CostKind, recover::Inspection};
use crate::{
    base::command_line::CommandLine,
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
    /// The count of deleted rows has left out the oldest or the newest rows of a table.
    pub has_uncounted_rows: bool,
    /// The tables whose old rows look new, so that `--since TIME` may not cover the whole gap.
    pub by_time_alone: Vec<String>,
    /// The slots of our group that were lost while they published the rows that ours is to publish.
    pub lost_twins: Vec<String>,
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
        /// The statement that copies them into the successor.
        copy: String,
        /// Without a backfill, only their `xmin` makes the rows due, and an UPDATE renews that.
        has_backfill: bool,
    },
    /// The table exists, and this is why it could not be compared.
    Unchecked(String),
    Dropped,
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
    let mut what = no_longer_published(names, &tables);
    if events > 0 {
        what += &format!(", and holds {events} unpublished events of it");
    }
    let is_uncounted =
        events == 0 && facts.slot_has_wal() && contents.is_none_or(|contents| contents.is_partial);
    let way = if are_left_out_gone(&former) {
        if is_uncounted && facts.holder.is_some() {
            "First stop the publisher".to_owned()
        } else {
            RECREATE_TABLE.to_owned()
        }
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
        format!(
            "{OWN_SLOT}. Otherwise first drain the slot with a configuration that has {tables}, {then}"
        )
    };
    let is_needed = events > 0 || (is_in_use && !are_left_out_gone(&former));
    if is_uncounted && !is_needed {
        what += ", and may hold unpublished events of it";
        return Some(Cost::unchecked(what, way));
    }
    Some(Cost::new(CostKind::Tables, what).instead(is_needed.then_some(way)))
}

pub(super) fn no_longer_published(names: &Names, tables: &str) -> String {
    format!("slot {} would no longer publish {tables}", names.slot)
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
                let doubt = if *has_backfill {
                    ""
                } else {
                    "Published rows that were updated or rewritten can look due, as can the last ones. So none is missing if `walpost drain` ended with 0 after the last \
                     insert into that table. "
                };
                let way = format!(
                    "{doubt}To publish them first, make sure that {outbox} continues the former table's values of `order_by` (`walpost docs \
                     recovery`), copy them into it with `{copy}`, and repeat this command"
                );
                Cost::new(CostKind::Events, what).instead(way)
            }
            StrandedRows::Unchecked(why) => {
                let what = format!("cannot check whether {former} had the only copy of unpublished rows: {why}");
                let way = format!(
                    "Remove that cause, or copy its unpublished rows into {outbox} (`walpost docs recovery`), and repeat this command"
                );
                Cost::unchecked(what, way)
            }
            StrandedRows::Dropped => Cost::unknown_past(format!(
                "cannot check whether {former} had the only copy of unpublished rows: it was dropped"
            )),
        }
    })
}

/// Returns how to publish the events that only the `former` publication can decode. `command` then changes to the new one.
pub(super) fn drain_former_publication(former: &str, command: CommandLine) -> String {
    format!(
        "To publish them first, set `postgres.publication` back to {former}, start the publisher, and run `walpost drain`. Then stop \
         it, and run {} with the new name",
        command.inline()
    )
}

/// Returns the former publication, if the slot can still be decoded with it. `pgoutput` looks for the name that it had then.
pub(super) fn usable_former_publication<'a>(
    facts: &SlotFacts,
    survey: &'a Survey,
) -> Option<&'a str> {
    let recorded = facts.state.publication_name();
    let former = survey.former_publication.as_deref();
    former.filter(|former| recorded.is_none_or(|name| name == *former))
}

/// Returns how to publish the events from before the publication was renamed, dropped or replaced.
pub(super) fn accept_under_former_name(facts: &SlotFacts, names: &Names) -> String {
    let rename = match facts.state.publication_name() {
        Some(name) if name == names.publication => String::new(),
        Some(name) => {
            format!("rename the publication to {name}, set `postgres.publication` back to that, ")
        }
        None => "give the publication its former name if that has changed, ".into(),
    };
    format!(
        "To publish them first, {rename}run `walpost init --accept-publication`, and start the publisher. It stops where the \
         publication was missing; then run `walpost recover`"
    )
}

/// The last way to save events that no publisher can read from the slot.
pub(super) const RESCUE: &str = "read the events from a copy of the slot and insert them again, as \"Events that no publisher can \
    read\" in `walpost docs recovery` shows";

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
