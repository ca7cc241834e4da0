//! The costs of no longer reading a *former table*: one that the slot was recorded to publish, and that the configuration lacks.
//!
//! | the former table is | what may be lost |
//! |---|---|
//! | *Left out*: no configured table has its name | Its events in the slot, which the publisher would pass |
//! | *Replaced*: a configured table has taken its name | Its unpublished rows, because a backfill reads only the new table |
//!
//! A [`Cost`] that has a way to avoid it, from `.instead(way)` or `Cost::unchecked`, makes the command **refuse** without
//! `--force`. Any other is only printed.

use super::{Cost, CostKind, ReplacedTable, StrandedRows, Survey};
use crate::{
    os::terminal::quantity,
    postgres::slot::{
        facts::{Names, SlotFacts},
        health::OWN_SLOT as GIVE_EACH_SERVICE_ITS_SLOT,
        outboxes::{FormerTable, are_left_out_gone, former_tables, left_out},
    },
};

/// The way to publish the events of a dropped table. The stream has them under its name, so any table with that name and those
/// columns will do.
const RECREATE_TABLE: &str = "To publish them first, create the table again, add it to the publication and to the configuration, run \
    `walpost recover`, start the publisher, and run `walpost drain`. Then remove its `[[outbox]]`, and follow `walpost status`";

/// Returns the cost of no longer publishing the tables that are left out. The first row that fits decides:
///
/// | evidence | the command |
/// |---|---|
/// | The slot has events of them | Refuses |
/// | The slot may be another service's | Refuses |
/// | The slot's events could not be counted | Refuses |
/// | Otherwise | Names the tables, and goes on |
pub fn tables_left_out(facts: &SlotFacts, names: &Names, survey: &Survey) -> Option<Cost> {
    // A new slot has no former tables.
    facts.state.record()?;
    let former = former_tables(facts, names);
    let tables = LeftOut {
        listed: left_out(&former)?,
        former,
        facts,
        survey,
    };
    let what = no_longer_published(names, &tables.listed);
    let way = tables.way_to_publish_events();
    let events = tables.waiting_events();
    Some(if events > 0 {
        let what = format!("{what}, and holds {events} unpublished events of it");
        Cost::refused(CostKind::Tables, what, way)
    } else if tables.may_be_of_other_service() {
        Cost::refused(CostKind::Tables, what, way)
    } else if !tables.are_events_counted() {
        let what = format!("{what}, and may hold unpublished events of it");
        Cost::unchecked(what, way)
    } else {
        Cost::reported(CostKind::Tables, what)
    })
}

pub(super) fn no_longer_published(names: &Names, tables: &str) -> String {
    format!("slot {} would no longer publish {tables}", names.slot)
}

/// The tables that are left out.
struct LeftOut<'a> {
    /// Their names, for a message.
    listed: String,
    /// All former tables, including the replaced ones.
    former: Vec<FormerTable>,
    facts: &'a SlotFacts,
    survey: &'a Survey,
}

impl LeftOut<'_> {
    fn tables(&self) -> impl Iterator<Item = &FormerTable> {
        self.former.iter().filter(|table| !table.is_replaced)
    }

    /// Returns how many of their events were found in the slot.
    fn waiting_events(&self) -> u64 {
        let oids = self.tables().map(|table| table.oid);
        let contents = self.survey.contents.as_ref();
        contents.map_or(0, |contents| contents.rows_of(oids))
    }

    /// A slot without WAL has no events to count.
    fn are_events_counted(&self) -> bool {
        let contents = self.survey.contents.as_ref();
        !self.facts.slot_has_wal() || contents.is_some_and(|it| !it.is_partial)
    }

    fn are_dropped(&self) -> bool {
        are_left_out_gone(&self.former)
    }

    fn is_slot_in_use(&self) -> bool {
        self.facts.holder.is_some()
    }

    /// Returns whether the configuration has a table that the slot published, or one that has taken the name of such a table.
    fn shares_table_with_slot(&self) -> bool {
        let record = self.facts.state.record();
        let is_recorded = |oid| record.is_some_and(|record| record.has_table(oid));
        self.facts.oids().any(is_recorded) || self.former.iter().any(|table| table.is_replaced)
    }

    /// Two services may have been given the same slot name by mistake. One sign is a process that reads the slot now. The
    /// other is a configuration that shares no table with the slot, while the publication still has the slot's tables.
    fn may_be_of_other_service(&self) -> bool {
        let is_unrelated =
            self.survey.publication_has_former_table && !self.shares_table_with_slot();
        !self.are_dropped() && (self.is_slot_in_use() || is_unrelated)
    }

    fn way_to_publish_events(&self) -> String {
        if !self.are_dropped() {
            let (tables, then) = (&self.listed, self.steps_after_draining());
            format!(
                "{GIVE_EACH_SERVICE_ITS_SLOT}. Otherwise first drain the slot with a configuration that has {tables}, {then}"
            )
        } else if self.is_slot_in_use() {
            "First stop the publisher".to_owned()
        } else {
            RECREATE_TABLE.to_owned()
        }
    }

    /// These steps must end both signs of [`Self::may_be_of_other_service`], or the command would refuse again.
    fn steps_after_draining(&self) -> &'static str {
        // A publication of a schema or of all tables has a table without listing it, and cannot leave it out.
        let is_stuck_in_publication =
            self.survey.publication_has_former_table && !self.tables().any(FormerTable::is_listed);
        if !is_stuck_in_publication {
            "stop its publisher, and remove the table from the publication"
        } else if self.shares_table_with_slot() {
            "and stop its publisher"
        } else {
            "stop its publisher, and drop the table, because the publication cannot leave it out"
        }
    }
}

/// Returns the cost of withdrawing the unfinished backfills of tables that the configuration lacks. Their rows stay.
pub fn backfills_left_out(facts: &SlotFacts, names: &Names) -> Option<Cost> {
    let mut tables = Vec::from_iter(facts.unfinished().map(|request| request.outbox.as_str()));
    tables.retain(|name| !names.tables.iter().any(|outbox| outbox.table.is(name)));
    let what = format!("the backfill of {} stays unfinished", tables.join(", "));
    (!tables.is_empty()).then(|| Cost::reported(CostKind::Events, what))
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
                "{doubt}To publish them first, make sure that {outbox} continues the former table's values of `order_by` \
                 (`walpost docs table-changes`), copy them into it with `{copy}`, and repeat this command"
            );
            Cost::refused(CostKind::Events, what, way)
        }
        StrandedRows::Unchecked(why) => {
            let way = format!(
                "Remove that cause and repeat this command, or copy its unpublished rows into {outbox} (`walpost docs table-changes`) and add \
                 --force"
            );
            Cost::unchecked(cannot_check(why), way)
        }
        StrandedRows::Dropped => Cost::unknown_past(cannot_check("it was dropped")),
    }
}
