//! Compares the tables of the configuration with those that the slot was recorded to publish.

pub mod fate;
pub(super) mod table_change;

use std::collections::HashSet;

use self::fate::{Fate, Remains};
use super::facts::{Names, SlotFacts};
use crate::base::table_name::TableName;

/// A table that the slot publishes, and that the configuration does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerTable {
    /// 0 if it was recorded in another cluster or database.
    pub oid: u32,
    /// Its name when it was recorded.
    pub name: String,
    /// A configured table has that name now. The stream still gives the rows of the old one under it.
    pub is_replaced: bool,
    pub fate: Fate,
}

impl FormerTable {
    /// Returns the table as it is today, if it exists.
    pub fn remains(&self) -> Option<&Remains> {
        match &self.fate {
            Fate::Exists(remains) => Some(remains),
            Fate::Gone | Fate::Unknown => None,
        }
    }

    /// Returns today's name, if that is not the recorded one.
    pub fn new_name(&self) -> Option<&TableName> {
        Some(&self.remains()?.name).filter(|name| !name.is(&self.name))
    }

    /// Returns whether the publication names the table, and so can drop it.
    pub fn is_listed(&self) -> bool {
        self.remains().is_some_and(|remains| remains.is_listed)
    }

    fn describe(&self) -> String {
        match self.new_name() {
            Some(name) => format!("{} (now {name})", self.name),
            None if self.fate == Fate::Gone => format!("{} (no longer exists)", self.name),
            None => self.name.clone(),
        }
    }
}

/// Returns the recorded tables that the configuration lacks.
pub fn former_tables(facts: &SlotFacts, names: &Names) -> Vec<FormerTable> {
    let Some(record) = facts.state.record() else {
        return Vec::new();
    };
    let is_configured = |name: &str| names.tables.iter().any(|outbox| outbox.table.is(name));
    let foreign = facts
        .state
        .foreign()
        .into_iter()
        .flat_map(|foreign| &foreign.tables);
    let foreign = foreign.filter(|name| !is_configured(name));
    let recorded = record.outboxes.iter().flatten();
    let ours: HashSet<u32> = facts.oids().collect();
    recorded
        // An earlier release accepts a publication without recording the names.
        .filter(|(oid, _)| !ours.contains(oid) && record.has_table(**oid))
        .chain(foreign.map(|name| (&0, name)))
        .map(|(oid, name)| FormerTable {
            oid: *oid,
            name: name.clone(),
            is_replaced: is_configured(name),
            fate: facts.fates.get(oid).cloned().unwrap_or(Fate::Unknown),
        })
        .collect()
}

/// Lists the former tables whose events the slot would pass, if there are any.
pub fn left_out(former: &[FormerTable]) -> Option<String> {
    let left = former.iter().filter(|table| !table.is_replaced);
    let left: Vec<_> = left.map(FormerTable::describe).collect();
    (!left.is_empty()).then(|| left.join(", "))
}

/// Returns whether all tables of [`left_out`] were dropped. No configuration can then drain their events.
pub fn are_left_out_gone(former: &[FormerTable]) -> bool {
    let mut left = former.iter().filter(|table| !table.is_replaced);
    left.all(|table| table.fate == Fate::Gone)
}

/// Returns the recorded table that had this configured name, if it now has one that the configuration lacks.
pub fn renamed_namesake(
    facts: &SlotFacts,
    names: &Names,
    outbox: &TableName,
) -> Option<(u32, TableName)> {
    let former = former_tables(facts, names);
    let namesake = former.iter().find(|table| outbox.is(&table.name))?;
    Some((namesake.oid, namesake.new_name()?.clone()))
}

/// Returns column `outboxes` of `walpost.slot` for the configured tables.
pub fn as_json(facts: &SlotFacts, names: &Names) -> String {
    let tables = names.tables.iter().zip(&facts.tables);
    let named = tables.filter_map(|(outbox, found)| {
        let oid = found.table.as_ref()?.oid;
        Some((oid.to_string(), outbox.table.to_string().into()))
    });
    serde_json::Value::Object(named.collect()).to_string()
}
