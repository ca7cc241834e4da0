//! The costs that several commands share, and the ways to avoid them.
//!
//! A [`Cost`] is something that a command gives up. One that has a way to avoid it, from `.instead(way)` or
//! `Cost::unchecked`, makes the command **refuse** without `--force`. Any other is only printed.
//!
//! A *former table* is one that the slot was recorded to publish, and that the configuration no longer has. It is
//! *replaced* if a configured table has taken its name. Otherwise it is *left out*: the publisher would pass its events.
//!
//! To *accept* a changed publication is to record it as the expected one, as `init --accept-publication` does.

use super::{Cost, CostKind, ReplacedTable, StrandedRows, Survey};
use crate::{
    base::command_line::CommandLine,
    os::terminal::quantity,
    postgres::{
        outbox::unpublished::before_slot::OldRows,
        slot::{
            diagnosis::health as check_health,
            facts::{Names, SlotFacts},
            health::{OWN_SLOT, unmoved as check_not_moved},
            outboxes::{FormerTable, are_left_out_gone, former_tables, left_out},
        },
    },
};

/// The way to keep open dead letters from changing the order of their keys.
pub(super) const CLOSE_LETTERS: &str =
    "First have those published or ignored that `walpost dead-letters list` shows";

/// The way to publish the events of a dropped table. The stream has the events of a dropped table under its name, so any table
/// with that name and those columns will do.
const RECREATE_TABLE: &str = "To publish them first, create the table again, add it to the publication and to the configuration, run \
    `walpost recover`, start the publisher, and run `walpost drain`. Then remove its `[[outbox]]`, and follow `walpost status`";

/// The last way to save events that no publisher can read from the slot.
pub const RESCUE: &str = "read the events from a copy of the slot and insert them again, as \"Events that no publisher can read\" in \
    `walpost docs recovery` shows";

/// Returns whether `publish_via_partition_root` may have been off for a partitioned table. The slot then has events under
/// the names of partitions, which no publisher reads. Only a publication whose options are unchanged rules that out.
pub fn may_have_streamed_partitions(facts: &SlotFacts) -> bool {
    let mut tables = facts.tables.iter().flat_map(|found| &found.table);
    let fingerprints = facts.state.fingerprint().zip(facts.fingerprint());
    let has_same_options =
        fingerprints.is_some_and(|(recorded, today)| recorded.has_same_pg_publication(&today));
    tables.any(|table| table.is_partitioned()) && !has_same_options
}

/// Returns the facts as they are once the publication is accepted.
pub(super) fn accepted(facts: &SlotFacts) -> SlotFacts {
    let mut facts = facts.clone();
    let fingerprint = facts.fingerprint();
    facts.state.accept_publication(fingerprint);
    facts
}

/// Returns whether a publisher could read the slot once the publication is accepted.
pub fn is_readable_if_accepted(facts: &SlotFacts, names: &Names) -> bool {
    let facts = accepted(facts);
    check_health(&facts, names).is_ok() && check_not_moved(&facts, names).is_ok()
}

/// Returns the cost of no longer publishing the tables that are left out. The first row that fits decides:
///
/// | evidence | the command |
/// |---|---|
/// | The slot has events of them | Refuses |
/// | They exist, and the slot seems to be another service's | Refuses |
/// | The slot's events could not be counted | Refuses |
/// | Otherwise | Names the tables, and goes on |
pub fn tables_left_out(facts: &SlotFacts, names: &Names, survey: &Survey) -> Option<Cost> {
    let former = former_tables(facts, names);
    let tables = left_out(&former)?;
    let what = no_longer_published(names, &tables);
    let oids = former
        .iter()
        .filter(|table| !table.is_replaced)
        .map(|table| table.oid);
    let events = survey
        .contents
        .as_ref()
        .map_or(0, |contents| contents.rows_of(oids));
    // A slot without WAL has no events to count.
    let is_counted =
        !facts.slot_has_wal() || survey.contents.as_ref().is_some_and(|it| !it.is_partial);

    let record = facts.state.record()?;
    // The configuration still has a table that the slot published, or one that has taken the name of such a table.
    let continues_recorded_table = facts.oids().any(|oid| record.has_table(oid))
        || former.iter().any(|table| table.is_replaced);
    let are_dropped = are_left_out_gone(&former);
    let is_slot_read = facts.holder.is_some();
    // Two services may have been given the same slot name by mistake. One sign is a process that reads the slot now. The
    // other is a configuration that shares no table with the slot, while the slot's tables are still in the publication.
    let is_former_table_in_publication = survey.has_former_table;
    let has_unrelated_configuration = is_former_table_in_publication && !continues_recorded_table;
    let is_of_other_service = !are_dropped && (is_slot_read || has_unrelated_configuration);
    let way = if !are_dropped {
        drain_tables(&tables, &former, survey, continues_recorded_table)
    } else if is_slot_read {
        "First stop the publisher".to_owned()
    } else {
        RECREATE_TABLE.to_owned()
    };
    Some(if events > 0 {
        let what = format!("{what}, and holds {events} unpublished events of it");
        Cost::new(CostKind::Tables, what).instead(way)
    } else if is_of_other_service {
        Cost::new(CostKind::Tables, what).instead(way)
    } else if !is_counted {
        Cost::unchecked(
            format!("{what}, and may hold unpublished events of it"),
            way,
        )
    } else {
        Cost::new(CostKind::Tables, what)
    })
}

pub(super) fn no_longer_published(names: &Names, tables: &str) -> String {
    format!("slot {} would no longer publish {tables}", names.slot)
}

/// Returns how to stop publishing tables that still exist.
///
/// The advice must end each sign by which [`tables_left_out`] takes the slot for another service's, or the command would
/// refuse again. With `continues_recorded_table`, it is enough to stop the publisher. Otherwise the table must also leave the
/// publication, and if the publication cannot leave it out, only dropping the table achieves that.
fn drain_tables(
    tables: &str,
    former: &[FormerTable],
    survey: &Survey,
    continues_recorded_table: bool,
) -> String {
    let is_named_in_publication = former
        .iter()
        .any(|table| table.is_listed() && !table.is_replaced);
    // A publication that covers a table without naming it is one of a schema or of all tables, and cannot leave it out.
    let is_in_publication = survey.has_former_table;
    let can_leave_publication = is_named_in_publication || !is_in_publication;
    let then = if can_leave_publication {
        "stop its publisher, and remove the table from the publication"
    } else if continues_recorded_table {
        "and stop its publisher"
    } else {
        "stop its publisher, and drop the table, because the publication cannot leave it out"
    };
    format!(
        "{OWN_SLOT}. Otherwise first drain the slot with a configuration that has {tables}, {then}"
    )
}

/// Returns the costs of recording the successors of replaced tables. No backfill reads a replaced table after that.
pub fn stranded_rows(survey: &Survey) -> impl Iterator<Item = Cost> {
    survey.replaced.iter().map(stranded_rows_of)
}

/// Returns the cost of a replaced table's *stranded* rows: those that are due for publishing, and that neither the slot nor
/// the table with its name has.
fn stranded_rows_of(table: &ReplacedTable) -> Cost {
    let outbox = &table.outbox;
    let former = match &table.former {
        Some(former) => format!("{former}, the former {outbox},"),
        None => format!("the former {outbox}"),
    };
    let cannot_check = |why: &str| {
        format!("cannot check whether {former} had the only copy of unpublished rows: {why}")
    };
    match &table.stranded {
        StrandedRows::Found {
            rows,
            copy,
            has_backfill,
        } => {
            let what = format!(
                "events may be lost: {former} has at least {} due for publishing that neither the slot nor the new table has",
                quantity(*rows, "row")
            );
            // Without a backfill, only their `xmin` makes the rows due, and that can mislead.
            let doubt = if *has_backfill {
                ""
            } else {
                "Published rows that were updated or rewritten can look due, as can the last ones. So none is missing if `walpost drain` \
                 ended with 0 after the last insert into that table. "
            };
            let way = format!(
                "{doubt}To publish them first, make sure that {outbox} continues the former table's values of `order_by` (`walpost docs \
                 recovery`), copy them into it with `{copy}`, and repeat this command"
            );
            Cost::new(CostKind::Events, what).instead(way)
        }
        StrandedRows::Unchecked(why) => {
            let way = format!(
                "Remove that cause and repeat this command, or copy its unpublished rows into {outbox} (`walpost docs recovery`) and add \
                 --force"
            );
            Cost::unchecked(cannot_check(why), way)
        }
        StrandedRows::Dropped => Cost::unknown_past(cannot_check("it was dropped")),
    }
}

/// Returns the publication that the slot was read with before the configuration named another one. `None` if it was renamed
/// since: `pgoutput` looks a publication up by the name that it had at each change, so the new name cannot decode them.
pub fn usable_former_publication<'a>(facts: &SlotFacts, survey: &'a Survey) -> Option<&'a str> {
    let recorded = facts.state.publication_name();
    let former = survey.former_publication.as_deref();
    former.filter(|former| recorded.is_none_or(|name| name == *former))
}

/// Returns how to publish the events that only the `former` publication can decode. `command` then changes to the new one.
pub fn drain_former_publication(former: &str, command: CommandLine) -> String {
    format!(
        "To publish them first, set `postgres.publication` back to {former}, start the publisher, and run `walpost drain`. Then stop \
         it, and run {} with the new name",
        command.inline()
    )
}

/// Returns how to publish the events from before the publication was renamed, dropped or replaced.
pub fn accept_under_former_name(facts: &SlotFacts, names: &Names) -> String {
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

/// Returns the cost of withdrawing the unfinished backfills of tables that the configuration lacks. Their rows stay.
pub fn backfills_left_out(facts: &SlotFacts, names: &Names) -> Option<Cost> {
    let mut tables = Vec::from_iter(facts.unfinished().map(|request| request.outbox.as_str()));
    tables.retain(|name| !names.tables.iter().any(|outbox| outbox.table.is(name)));
    let what = format!("the backfill of {} stays unfinished", tables.join(", "));
    (!tables.is_empty()).then(|| Cost::new(CostKind::Events, what))
}

/// Returns the costs of a backfill that may reach back beyond the unpublished rows, as with `--all` or `--since`. It could
/// publish an old row after a newer event of the same key.
pub fn old_rows_after_newer_events(names: &Names, survey: &Survey) -> Vec<Cost> {
    let mut costs = Vec::from_iter(survey.old_rows.iter().map(rows_from_before_slot));
    // The dead letter of a logical message never has a value of `order_by`, and looks like that of a row without one. So
    // the command refuses only if no messages are published.
    let has_dead_letter_without_order = survey.letters.has_unranked;
    if has_dead_letter_without_order && !names.messages {
        let what = "open dead letters have no value of `order_by`, so older rows of their keys would be published after them";
        costs.push(Cost::new(CostKind::Order, what.into()).instead(CLOSE_LETTERS.to_owned()));
    }
    costs
}

/// Returns the cost of publishing rows that are older than the slot. The command refuses only if it can name the rows to remove.
fn rows_from_before_slot(old_rows: &OldRows) -> Cost {
    let table = &old_rows.table;
    let effect = "If such a row is published, an old event can become the last record of its key";
    let Some(condition) = &old_rows.condition else {
        let what = format!(
            "{table} may hold rows from before the slot, and clean-up may have removed newer ones. {effect}"
        );
        return Cost::new(CostKind::Order, what);
    };
    let what = format!(
        "{table} holds rows from before the slot, and clean-up has removed newer ones. {effect}"
    );
    Cost::new(CostKind::Order, what).instead(format!(
        "Remove the old rows with `walpost cleanup --before-slot`, or begin after them: see `walpost docs cleanup`. Without a \
         working slot, delete the rows with {condition} yourself"
    ))
}

/// Returns the cost of interrupting a backfill that is under way. Only their values of `order_by` then keep the open dead
/// letters in order.
///
/// Rows that commit while a backfill runs are in the slot too, so the slot delivers them a second time afterwards. The
/// backfill counts as under way until the slot has passed them.
pub fn interrupted_backfill(facts: &SlotFacts, survey: &Survey) -> Option<Cost> {
    let has_due_backfill = facts.to_publish().is_some();
    let will_slot_repeat_backfilled_rows = facts.repeats_to().is_some();
    let is_under_way = has_due_backfill || will_slot_repeat_backfilled_rows;
    let what = "open dead letters of one key have the same value of `order_by`, and can change their order if the backfill is interrupted";
    let cost = Cost::new(CostKind::Order, what.into()).instead(CLOSE_LETTERS.to_owned());
    (is_under_way && survey.letters.has_ties).then_some(cost)
}
