//! A table as it is today, against what it was when a row of the backlog was written: a column that was renamed
//! since is still the same one, and one that was added since has the value that a read of the table gives.

use crate::core::{
    record::connect::column::Declared,
    wal::{
        pgoutput::{Column, Relation},
        position::Lsn,
    },
};

#[derive(Clone, Debug)]
pub struct Today {
    pub oid: u32,
    /// The log ended there when the catalogue was read: what commits later may know columns that aren't here.
    pub as_of: Lsn,
    /// In the order in which they were added, dropped ones included. None: nothing is known of them.
    pub columns: Vec<ColumnToday>,
    /// Of those that exist.
    pub declared: Vec<Declared>,
}

#[derive(Clone, Debug)]
pub struct ColumnToday {
    /// `None`: it was dropped.
    pub name: Option<String>,
    pub type_oid: u32,
    /// What rows have that were written before the column was added, NULL included; `None`: each has its own, and only
    /// the table knows.
    pub before: Option<Option<Vec<u8>>>,
}

/// A column that the row's version of the table lacked.
#[derive(Debug)]
pub struct Added {
    pub name: String,
    pub type_oid: u32,
    pub value: Option<Vec<u8>>,
}

impl Default for Today {
    fn default() -> Self {
        Today {
            oid: 0,
            as_of: Lsn::ZERO,
            columns: Vec::new(),
            declared: Vec::new(),
        }
    }
}

impl Today {
    /// Gives columns of this older version their names of today, and returns those that it lacks. Where that
    /// cannot be told for certain, nothing.
    pub fn complete(&self, relation: &mut Relation) -> Vec<Added> {
        if self.were_renamed(&relation.columns) {
            for (column, today) in relation.columns.iter_mut().zip(&self.columns) {
                column.name = today.name.clone().unwrap_or_default();
            }
        }
        self.added(relation)
    }

    /// Columns that this older version lacks, whose own may be in any order.
    pub fn added(&self, relation: &Relation) -> Vec<Added> {
        let is_known = |column: &Column| self.live().any(|today| today.1 == column.name);
        if !relation.columns.iter().all(is_known) {
            // A column that was dropped, or one with another name: what looks new may be that one.
            return Vec::new();
        }
        let has = |name: &str| relation.columns.iter().any(|column| column.name == name);
        let added = self.live().filter(|(_, name)| !has(name));
        let added = added.filter_map(|(column, name)| {
            Some(Added {
                name: name.to_owned(),
                type_oid: column.type_oid,
                value: column.before.clone()?,
            })
        });
        added.collect()
    }

    fn live(&self) -> impl Iterator<Item = (&ColumnToday, &str)> {
        let columns = self.columns.iter();
        columns.filter_map(|column| Some((column, column.name.as_deref()?)))
    }

    /// Columns keep their order. So without dropped ones each is at the place that it had, whatever its name.
    fn were_renamed(&self, then: &[Column]) -> bool {
        let named = |name: &str| self.live().any(|(_, today)| today == name);
        let was = |name: &str| then.iter().any(|column| column.name == name);
        let is_same = |(column, today): (&Column, &ColumnToday)| {
            today.name.as_deref().is_some_and(|name| {
                name == column.name
                    || (!named(&column.name) && !was(name) && column.type_oid == today.type_oid)
            })
        };
        then.len() <= self.columns.len()
            && self.columns.iter().all(|column| column.name.is_some())
            && then.iter().zip(&self.columns).all(is_same)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: u32 = 25;

    /// The names after it, and what was added with which value. Of today's columns `-` was dropped.
    fn complete(then: &[&str], today: &[&str]) -> (Vec<String>, Vec<String>) {
        let column = |name: &&str| Column {
            name: (*name).into(),
            type_oid: TEXT,
        };
        let mut relation = Relation {
            id: 1,
            namespace: "public".into(),
            name: "outbox".into(),
            columns: then.iter().map(column).collect(),
        };
        let column = |name: &&str| ColumnToday {
            name: Some((*name).to_owned()).filter(|name| name != "-"),
            type_oid: TEXT,
            before: match name.strip_prefix("new_") {
                Some("random") => None,
                value => Some(value.map(Into::into)),
            },
        };
        let today = Today {
            columns: today.iter().map(column).collect(),
            ..Today::default()
        };
        let added = today.complete(&mut relation).into_iter().map(|added| {
            let value = added.value.unwrap_or_default();
            format!("{}={}", added.name, String::from_utf8_lossy(&value))
        });
        let added = added.collect();
        let names = relation.columns.into_iter().map(|column| column.name);
        (names.collect(), added)
    }

    #[test]
    fn columns_that_were_added_or_renamed_are_found_and_none_is_guessed() {
        let told = |names: &[&str], added: &[&str]| {
            let own = |all: &[&str]| all.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>();
            (own(names), own(added))
        };
        let then = ["id", "key"];
        assert_eq!(complete(&then, &then), told(&then, &[]));
        assert_eq!(
            complete(&then, &["id", "key", "new_acme", "note"]),
            told(&then, &["new_acme=acme", "note="])
        );
        assert_eq!(
            complete(&then, &["id", "key", "new_random"]),
            told(&then, &[])
        );
        assert_eq!(
            complete(&then, &["id", "customer", "note"]),
            told(&["id", "customer"], &["note="])
        );
        // Dropped before or since: with all names there that makes no difference.
        assert_eq!(
            complete(&then, &["id", "-", "key", "x"]),
            told(&then, &["x="])
        );
        // `customer` may be `key`, or new.
        assert_eq!(complete(&then, &["id", "-", "customer"]), told(&then, &[]));
        assert_eq!(complete(&then, &[]), told(&then, &[]));
    }
}
