//! Works out how a table was altered after a row was written.
//!
//! A row may wait in the WAL, or in a dead letter (an undelivered event that was stored), while its
//! table is migrated. The row then has the columns of an *older version* of the table. But the
//! *mapping*, which is the table's configuration, names the current columns. This module compares the
//! older version with the *catalogue*: what `pg_attribute` said when the replication stream began.
//!
//! A renamed column is still the same column. If the row lacks a column, its *substitute* depends on
//! what the mapping uses the column for:
//!
//! | use of the column | it was added with a known default | its value is unknown |
//! |---|---|---|
//! | *Essential*: payload, key, event id or topic | The row fails | The row fails |
//! | *Content*: another part of the value, the schema or the partition | The default | The row fails |
//! | A header or the time | The default | NULL |

use std::ops::Range;

use super::{
    column_types::TEXT,
    connect::column::Declared,
    mapping::{Format, Mapping, Placement, Role},
    path::column_of,
    schemas::rule::Rules,
    topic_template::Template,
};
use crate::core::wal::{
    pgoutput::{Column, Relation},
    position::Lsn,
};

/// What the catalogue says of one outbox table. The default stands for a catalogue that was not read.
#[derive(Clone, Debug)]
pub struct CatalogueTable {
    pub oid: u32,
    /// The end of the WAL when the catalogue was read. A later transaction may have newer columns.
    pub read_at: Lsn,
    /// The columns that a row of the stream may have, in the order in which they were added. That
    /// includes those that were dropped after the replication slot's position. The list is empty if
    /// the publication has a column list, because the stream's columns cannot be matched then.
    pub stream_columns: Vec<CatalogueColumn>,
    /// Every column that the table has ever had, in the same order. A dead letter may have any of them.
    pub all_columns: Vec<CatalogueColumn>,
    /// The declarations of the columns that exist: name, precision, `NOT NULL` and default.
    pub declared: Vec<Declared>,
}

/// One row of `pg_attribute`.
#[derive(Clone, Debug)]
pub struct CatalogueColumn {
    /// `None` if the column was dropped.
    pub name: Option<String>,
    pub type_oid: u32,
    /// The value that the column has in all rows that are older than it. `Some(None)` is NULL. `None`
    /// means that the catalogue does not have the value, as after a volatile default.
    pub value_in_older_rows: Option<Option<Vec<u8>>>,
}

/// A column that an older version of the table lacks, with the substitute for its value.
#[derive(Debug)]
pub struct AddedColumn {
    pub name: String,
    pub type_oid: u32,
    /// `None` is NULL.
    pub value: Option<Vec<u8>>,
}

impl Default for CatalogueTable {
    fn default() -> Self {
        CatalogueTable {
            oid: 0,
            read_at: Lsn::ZERO,
            stream_columns: Vec::new(),
            all_columns: Vec::new(),
            declared: Vec::new(),
        }
    }
}

impl CatalogueTable {
    /// Returns whether the catalogue was read, but before the transaction at `commit`.
    pub fn was_read_before(&self, commit: Lsn) -> bool {
        Lsn::ZERO < self.read_at && self.read_at < commit
    }

    /// Returns the type of the column with this name, if it exists.
    pub fn type_of(&self, name: &str) -> Option<u32> {
        let mut columns = self.all_columns.iter();
        let column = columns.find(|column| column.name.as_deref() == Some(name))?;
        Some(column.type_oid)
    }

    /// Gives the columns of an `older` version from the stream their current names. Returns the columns
    /// that were added since, if their values are known. A column that may be either renamed or new is
    /// treated as neither.
    pub fn reconcile(&self, older: &mut Relation) -> Vec<AddedColumn> {
        ColumnHistory(&self.stream_columns).reconcile(older)
    }

    /// Like [`Self::reconcile`], for a dead letter's version, which may be older than the slot's
    /// position. Without the columns that were dropped in between, a new column would be mistaken for
    /// a renamed one.
    pub fn reconcile_dead_letter(&self, older: &mut Relation) -> Vec<AddedColumn> {
        if self.stream_columns.is_empty() {
            return Vec::new();
        }
        ColumnHistory(&self.all_columns).reconcile(older)
    }

    /// Returns the columns that were added since an `older` version whose order of columns is unknown.
    pub fn added_by_name(&self, older: &Relation) -> Vec<AddedColumn> {
        ColumnHistory(&self.stream_columns).added_by_name(older)
    }

    /// Applies the table in the module's comment to the columns that were `added` since the `older`
    /// version. It removes the essential ones, so that the row fails, and adds a NULL column for each
    /// unknown header or time. Returns the names of those NULL columns.
    pub fn choose_substitutes<'m>(
        &self,
        mapping: &'m Mapping,
        older: &Relation,
        added: &mut Vec<AddedColumn>,
    ) -> Vec<&'m str> {
        let exists = |name: &str| self.declared.iter().any(|column| column.name == name);
        // A name in the mapping may be a JSON path, which needs the column that it leads into.
        let column_behind = |name: &'m str| column_of(name, exists);
        let essential: Vec<_> = essential_names(mapping).map(column_behind).collect();
        let content: Vec<_> = content_names(mapping).map(column_behind).collect();

        added.retain(|column| !essential.contains(&column.name.as_str()));
        let mut assumed_null = Vec::new();
        for name in mapping.columns().map(column_behind) {
            let has_value =
                contains(&older.columns, name) || added.iter().any(|column| column.name == name);
            let may_be_null = !essential.contains(&name) && !content.contains(&name);
            if exists(name) && !has_value && may_be_null {
                assumed_null.push(name);
                added.push(AddedColumn {
                    name: name.to_owned(),
                    type_oid: TEXT,
                    value: None,
                });
            }
        }
        assumed_null
    }
}

/// Returns the columns and JSON paths of the payload, key, event id and topic. A default is no
/// substitute for them: a migration usually fills such a column by an `UPDATE`, which does not reach a
/// waiting event.
fn essential_names(mapping: &Mapping) -> impl Iterator<Item = &str> {
    let roles = [Role::Payload, Role::EventId].map(|role| mapping.column(role));
    roles.into_iter().flatten().chain(mapping.address_columns())
}

/// Returns the columns and JSON paths that go into the record's value, or choose its schema or partition.
fn content_names(mapping: &Mapping) -> impl Iterator<Item = &str> {
    let value_has_roles = matches!(
        mapping.format,
        Format::Envelope | Format::CloudeventsStructured
    );
    let roles = Role::ALL
        .into_iter()
        .filter(move |role| value_has_roles && !matches!(role, Role::Headers | Role::OccurredAt))
        .filter_map(|role| mapping.column(role));
    let additional = mapping
        .additional
        .iter()
        .filter(|entry| entry.placement != Placement::Header)
        .map(|entry| entry.column.as_str());
    roles
        .chain(additional)
        .chain(mapping.schema_name.iter().flat_map(Template::columns))
        .chain(mapping.schemas.iter().flat_map(Rules::columns))
}

/// A table's columns in the order in which they were added, including dropped ones.
///
/// The stream gives a column's name and type, but not its number. So the columns of an older version
/// are matched by their order: PostgreSQL never reorders columns, and appends new ones. An older
/// version is thus a prefix of the history, without the columns that had been dropped by then.
///
/// For example, take the history `a (dropped) x`. In the version `a b c`, `c` must be `x`. In the
/// version `a b`, `b` may be either `x` or the dropped column.
struct ColumnHistory<'a>(&'a [CatalogueColumn]);

/// Whether a match may assume that a renamed column has also changed its type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Renames {
    KeepType,
    MayChangeType,
}

impl ColumnHistory<'_> {
    /// Renames the columns of `older` that have exactly one match, and returns the columns that come
    /// after every possible match.
    fn reconcile(&self, older: &mut Relation) -> Vec<AddedColumn> {
        let matches = self
            .possible_matches(&older.columns, Renames::KeepType)
            .or_else(|| self.possible_matches(&older.columns, Renames::MayChangeType));
        let Some(matches) = matches else {
            return self.added_by_name(older);
        };
        for (column, indexes) in older.columns.iter_mut().zip(&matches) {
            if let [index] = indexes[..]
                && let Some(name) = &self.0[index].name
            {
                column.name.clone_from(name);
            }
        }
        let last_match = matches.iter().flatten().max();
        self.added_from(last_match.map_or(0, |index| index + 1), older)
    }

    /// Returns the columns whose names `older` lacks. If one of its own names is gone, this returns
    /// none, because a column that looks new may be that one.
    fn added_by_name(&self, older: &Relation) -> Vec<AddedColumn> {
        if older.columns.iter().all(|column| self.has(&column.name)) {
            self.added_from(0, older)
        } else {
            Vec::new()
        }
    }

    /// Returns the columns from index `first` on that `older` lacks, and whose values are known.
    fn added_from(&self, first: usize, older: &Relation) -> Vec<AddedColumn> {
        let mut added = Vec::new();
        for column in &self.0[first..] {
            if let Some(name) = &column.name
                && !contains(&older.columns, name)
                && let Some(value) = &column.value_in_older_rows
            {
                added.push(AddedColumn {
                    name: name.clone(),
                    type_oid: column.type_oid,
                    value: value.clone(),
                });
            }
        }
        added
    }

    /// Returns, for each `older` column, the indexes of the history's columns that it may be. Returns
    /// `None` if no sequence of `ADD`, `DROP` and `RENAME` leads from that version to the current one.
    fn possible_matches(&self, older: &[Column], renames: Renames) -> Option<Vec<Vec<usize>>> {
        let may_be = |old: &Column, current: &CatalogueColumn| {
            // A dropped column has lost its name and type, so it may have been any column.
            let Some(name) = &current.name else {
                return true;
            };
            let may_be_renamed = !self.has(&old.name)
                && !contains(older, name)
                && (old.type_oid == current.type_oid || renames == Renames::MayChangeType);
            *name == old.name || may_be_renamed
        };
        // Going forward, find the matches that can follow a match of the previous column.
        let mut matches: Vec<Vec<usize>> = Vec::new();
        for column in older {
            let mut indexes: Vec<usize> = match matches.last() {
                Some(previous) => previous
                    .iter()
                    .flat_map(|it| self.next_indexes(it + 1))
                    .collect(),
                None => self.next_indexes(0).collect(),
            };
            indexes.sort_unstable();
            indexes.dedup();
            indexes.retain(|index| may_be(column, &self.0[*index]));
            if indexes.is_empty() {
                return None;
            }
            matches.push(indexes);
        }
        // Going backward, remove the matches that no match of the next column can follow.
        for column in (1..matches.len()).rev() {
            let (earlier, later) = matches.split_at_mut(column);
            let can_be_followed = |index: &usize| {
                self.next_indexes(index + 1)
                    .any(|it| later[0].contains(&it))
            };
            earlier[column - 1].retain(can_be_followed);
        }
        Some(matches)
    }

    /// Returns the indexes at which a version's next column may be, from `start` on. The version may
    /// skip dropped columns, but not one that still exists.
    fn next_indexes(&self, start: usize) -> Range<usize> {
        let rest = self.0[start..].iter();
        let dropped = rest.take_while(|column| column.name.is_none()).count();
        start..self.0.len().min(start + dropped + 1)
    }

    fn has(&self, name: &str) -> bool {
        let mut columns = self.0.iter();
        columns.any(|column| column.name.as_deref() == Some(name))
    }
}

fn contains(columns: &[Column], name: &str) -> bool {
    columns.iter().any(|column| column.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reconciles the `older` columns with a `history`, and compares their new names and the added
    /// columns, as `name=value`. In the history, `-` is a dropped column, `new_x` has the default `x`,
    /// and `new_random` has a volatile default.
    #[track_caller]
    fn assert_reconciled(older: &[&str], history: &[&str], names: &[&str], added: &[&str]) {
        let column = |name: &&str| Column {
            name: (*name).into(),
            type_oid: TEXT,
        };
        let mut relation = Relation {
            id: 1,
            namespace: "public".into(),
            name: "outbox".into(),
            columns: older.iter().map(column).collect(),
        };
        let column = |name: &&str| CatalogueColumn {
            name: Some((*name).to_owned()).filter(|name| name != "-"),
            type_oid: TEXT,
            value_in_older_rows: match name.strip_prefix("new_") {
                Some("random") => None,
                value => Some(value.map(Into::into)),
            },
        };
        let catalogue = CatalogueTable {
            stream_columns: history.iter().map(column).collect(),
            ..CatalogueTable::default()
        };
        let found = catalogue.reconcile(&mut relation).into_iter().map(|added| {
            let value = added.value.unwrap_or_default();
            format!("{}={}", added.name, String::from_utf8_lossy(&value))
        });
        assert_eq!(Vec::from_iter(found), added);
        let renamed = relation.columns.into_iter().map(|column| column.name);
        assert_eq!(Vec::from_iter(renamed), names);
    }

    #[test]
    fn columns_that_were_added_or_renamed_are_found_and_none_is_guessed() {
        let older = &["id", "key"];
        assert_reconciled(older, older, older, &[]);
        let history = &["id", "key", "new_acme", "note"];
        assert_reconciled(older, history, older, &["new_acme=acme", "note="]);
        assert_reconciled(older, &["id", "key", "new_random"], older, &[]);
        let history = &["id", "customer", "note"];
        assert_reconciled(older, history, &["id", "customer"], &["note="]);
        // If all the older names still exist, it does not matter when a column was dropped.
        assert_reconciled(older, &["id", "-", "key", "x"], older, &["x="]);
        // `customer` may be `key`, or it may be new.
        assert_reconciled(older, &["id", "-", "customer"], older, &[]);
        assert_reconciled(older, &[], older, &[]);

        // A column that has kept its name shows on which side the dropped one was.
        let older = &["at", "id", "sent"];
        assert_reconciled(older, &["time", "id", "-"], &["time", "id", "sent"], &[]);
        assert_reconciled(older, &["-", "id", "sent", "new_a"], older, &["new_a=a"]);
        assert_reconciled(older, &["at", "-", "done"], &["at", "id", "done"], &[]);
        let history = &["at", "id", "-", "new_a", "new_b"];
        assert_reconciled(older, history, older, &["new_b=b"]);
    }
}
