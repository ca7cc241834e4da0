//! Tells a configuration that names other tables from a publication that somebody altered.

use super::{are_left_out_gone, former_tables, left_out};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, ManualAction, RunAs},
    },
    postgres::{
        client::quote::{ident, table},
        slot::{
            changes::accept_or_recover,
            condition::with_filter,
            facts::{Names, SlotFacts},
            health::OWN_SLOT,
        },
    },
    stop,
};

/// The configuration adds or lacks tables, and the publication has covered the others without a break.
pub struct TableChange {
    added: Vec<String>,
    removed: Option<String>,
    /// The removed tables no longer exist.
    are_gone: bool,
    /// They make the publication fit the configuration.
    statements: Vec<String>,
}

/// Fails if there is such a change.
pub fn check(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let Some(change) = TableChange::find(facts, names) else {
        return Ok(());
    };
    let mut parts = Vec::new();
    if !change.added.is_empty() {
        parts.push(format!("it adds {}", change.added.join(", ")));
    }
    if let Some(removed) = &change.removed {
        parts.push(format!(
            "the slot publishes {removed}, which this configuration lacks, so it would pass those \
             events"
        ));
    }
    let stop = stop!(
        Exit::Slot,
        "the configuration names other tables than slot {}: {}",
        names.slot,
        parts.join("; ")
    );
    Err(stop.with_fix(". ", change.fix(facts, names)))
}

impl TableChange {
    /// Returns `None` also if accepting the publication could hide missing rows, or if changing it would harm others.
    pub fn find(facts: &SlotFacts, names: &Names) -> Option<TableChange> {
        let publication = facts.publication.as_ref()?;
        let recorded = facts.state.fingerprint()?;
        let mut unmatched = recorded.count_tables()?;
        let mut added = Vec::new();
        let mut uncovered = Vec::new();
        let tables = names.tables.iter().zip(&facts.tables);
        for ((outbox, found), compared) in tables.zip(facts.compare_tables()?) {
            let published = found.published.as_ref().filter(|_| found.table.is_some())?;
            if compared.is_same() {
                unmatched = unmatched.checked_sub(1)?;
                continue;
            }
            if compared.is_recorded() || !recorded.has_same_pg_publication(&published.fingerprint) {
                return None;
            }
            added.push(table(&outbox.table));
            if !published.names_table && !published.names_root {
                uncovered.push(outbox);
            }
        }
        let former = former_tables(facts, names);
        let listed = former.iter().filter(|it| it.is_listed());
        let dropped = &Vec::from_iter(listed.filter_map(|it| Some(table(&it.remains()?.name))));
        let is_replaced = unmatched != former.len() || former.iter().any(|it| it.is_replaced);
        let has_readers = !dropped.is_empty() && facts.publication_readers.is_some();
        // With a row filter, the server would reject the application's updates and deletes.
        let blocks_writes = (publication.update || publication.delete)
            && uncovered.iter().any(|outbox| outbox.condition.is_some());
        let is_unchanged = added.is_empty() && former.is_empty();
        if !facts.state.is_created() || is_unchanged || is_replaced || has_readers || blocks_writes
        {
            return None;
        }
        let uncovered = Vec::from_iter(uncovered.into_iter().map(with_filter));
        let alter = format!("ALTER PUBLICATION {}", ident(&names.publication));
        let statements = [("ADD", &uncovered), ("DROP", dropped)]
            .into_iter()
            .filter(|(_, tables)| !tables.is_empty())
            .map(|(verb, tables)| format!("{alter} {verb} TABLE {}", tables.join(", ")))
            .collect();
        Some(TableChange {
            added,
            removed: left_out(&former),
            are_gone: are_left_out_gone(&former),
            statements,
        })
    }

    pub fn fix(&self, facts: &SlotFacts, names: &Names) -> Fix {
        let mut fix = Fix::steps(FixId::ChangeTables);
        fix = match &self.removed {
            // The diagnosis does not decode the slot, but the command does.
            Some(_) if self.are_gone => fix.text("To go on without it, "),
            Some(removed) => fix
                .by(RunAs::Walpost)
                .text(&format!("{OWN_SLOT}. To stop publishing {removed}, "))
                .manual(ManualAction::DrainEarlierConfiguration)
                .text(", "),
            None => fix.text("To add tables, "),
        };
        fix = fix.manual(ManualAction::StopPublisher).text(", run ");
        if !self.statements.is_empty() {
            fix = fix
                .sql(RunAs::TableOwner, self.statements.join("; "))
                .text(" and ");
        }
        fix = accept_or_recover(fix, facts, names)
            .text(", and ")
            .manual(ManualAction::RestartPublisher);
        if self.removed.is_some() && self.are_gone {
            fix = fix.text(". If events of the table still wait, that command refuses, and says how to publish them");
        }
        if self.added.is_empty() {
            return fix;
        }
        fix.text(". To publish the rows that a new table already has, run `walpost recover` instead of accepting the publication")
    }
}
