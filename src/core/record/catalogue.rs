//! Compares a table as it is today with what it was when a waiting row was written.
//!
//! A renamed column is still the same column. What stands in for one that the row lacks depends on
//! its use:
//!
//! | use | added with a known default | value unknown |
//! |---|---|---|
//! | payload, key, event id, topic | the row fails | the row fails |
//! | another part of the value, schema, partition | the default | the row fails |
//! | header or time | the default | NULL |

use crate::core::{
    record::{
        column_types::TEXT,
        connect::column::Declared,
        mapping::{Format, Mapping, Placement, Role},
        path::column_of,
        schemas::rule::Rules,
        topic_template::Template,
    },
    wal::{
        pgoutput::{Column, Relation},
        position::Lsn,
    },
};

#[derive(Clone, Debug)]
pub struct CatalogueTable {
    pub oid: u32,
    /// The log ended there when the catalogue was read: what commits later may know columns that aren't here.
    pub as_of: Lsn,
    /// In the order in which they were added, dropped ones included. None: nothing is known of them.
    pub columns: Vec<CatalogueColumn>,
    /// Also those that were dropped before the slot's position, which a dead letter may have.
    pub all_columns: Vec<CatalogueColumn>,
    /// Of those that exist.
    pub declared: Vec<Declared>,
}

#[derive(Clone, Debug)]
pub struct CatalogueColumn {
    /// `None`: it was dropped.
    pub name: Option<String>,
    pub type_oid: u32,
    /// What rows have that were written before the column was added, NULL included; `None`: each has its own, and only
    /// the table knows.
    pub before: Option<Option<Vec<u8>>>,
}

/// A column that the row's version of the table lacked.
#[derive(Debug)]
pub struct AddedColumn {
    pub name: String,
    pub type_oid: u32,
    pub value: Option<Vec<u8>>,
}

impl Default for CatalogueTable {
    fn default() -> Self {
        CatalogueTable {
            oid: 0,
            as_of: Lsn::ZERO,
            columns: Vec::new(),
            all_columns: Vec::new(),
            declared: Vec::new(),
        }
    }
}

impl CatalogueTable {
    /// Gives the columns of this older version their names of today, and returns those that were
    /// added since. A column that may be either renamed or new is left out of both.
    pub fn complete(&self, relation: &mut Relation) -> Vec<AddedColumn> {
        let candidates = self.candidates(&relation.columns, true);
        let Some(candidates) = candidates.or_else(|| self.candidates(&relation.columns, false))
        else {
            return self.added(relation);
        };
        for (column, indexes) in relation.columns.iter_mut().zip(&candidates) {
            if let [index] = indexes[..]
                && let Some(name) = &self.columns[index].name
            {
                column.name.clone_from(name);
            }
        }
        let last = candidates.iter().flatten().max();
        self.added_from(last.map_or(0, |last| last + 1), relation)
    }

    /// The same for a version that may be older than the slot's position. Without the columns that
    /// were dropped in between, a new column would be taken for a renamed one.
    pub fn complete_stored(&self, relation: &mut Relation) -> Vec<AddedColumn> {
        if self.columns.is_empty() || self.columns.len() == self.all_columns.len() {
            return self.complete(relation);
        }
        let columns = self.all_columns.clone();
        CatalogueTable {
            columns,
            ..CatalogueTable::default()
        }
        .complete(relation)
    }

    /// Returns the columns that this older version lacks, whose own may be in any order.
    pub fn added(&self, relation: &Relation) -> Vec<AddedColumn> {
        if !relation.columns.iter().all(|column| self.has(&column.name)) {
            // A column that was dropped, or one with another name: what looks new may be that one.
            return Vec::new();
        }
        self.added_from(0, relation)
    }

    /// Applies the module's table to the `added` columns of `relation`. Returns the names of those
    /// that are NULL because their values are unknown.
    pub fn stand_in<'m>(
        &self,
        mapping: &'m Mapping,
        relation: &Relation,
        added: &mut Vec<AddedColumn>,
    ) -> Vec<&'m str> {
        let exists = |name: &str| self.declared.iter().any(|column| column.name == name);
        let column = |name: &'m str| column_of(name, exists);
        added.retain(|one| !essential_columns(mapping).any(|name| column(name) == one.name));
        let mut unknown = Vec::new();
        for name in mapping.columns().map(column) {
            let mut required = essential_columns(mapping).chain(content_columns(mapping));
            if !contains(&relation.columns, name)
                && exists(name)
                && !added.iter().any(|one| one.name == name)
                && !required.any(|other| column(other) == name)
            {
                unknown.push(name);
                added.push(AddedColumn {
                    name: name.to_owned(),
                    type_oid: TEXT,
                    value: None,
                });
            }
        }
        unknown
    }

    /// Returns whether the catalogue was read, and that before this commit.
    pub fn is_older_than(&self, commit: Lsn) -> bool {
        Lsn::ZERO < self.as_of && self.as_of < commit
    }

    /// Returns the type of a column that exists.
    pub fn type_of(&self, name: &str) -> Option<u32> {
        let found = self
            .all_columns
            .iter()
            .find(|column| column.name.as_deref() == Some(name));
        found.map(|column| column.type_oid)
    }

    fn has(&self, name: &str) -> bool {
        self.columns
            .iter()
            .any(|column| column.name.as_deref() == Some(name))
    }

    fn added_from(&self, first: usize, relation: &Relation) -> Vec<AddedColumn> {
        let added = self.columns[first..].iter().filter_map(|column| {
            let name = column.name.as_ref();
            Some(AddedColumn {
                name: name
                    .filter(|name| !contains(&relation.columns, name))?
                    .clone(),
                type_oid: column.type_oid,
                value: column.before.clone()?,
            })
        });
        added.collect()
    }

    /// Returns, for each column of an older version, the indexes of today's columns that it may be.
    /// `None`: no sequence of ADD, DROP and RENAME leads from that version to this one.
    ///
    /// Columns keep their order, and new ones come last. So the older version is a prefix of
    /// today's, without those dropped columns that were gone already. For example, if today has
    /// `a (dropped) x`, then `c` of `a b c` is `x`, but `b` of `a b` may be `x` or the dropped one.
    fn candidates(&self, then: &[Column], renames_keep_type: bool) -> Option<Vec<Vec<usize>>> {
        let may_be = |column: &Column, today: &CatalogueColumn| {
            today.name.as_deref().is_none_or(|name| {
                name == column.name
                    || (!self.has(&column.name)
                        && !contains(then, name)
                        && (!renames_keep_type || column.type_oid == today.type_oid))
            })
        };
        // The next column is at `start`, or behind a run of dropped ones.
        let next = |start: usize| {
            let dropped = self.columns[start..]
                .iter()
                .take_while(|one| one.name.is_none());
            start..self.columns.len().min(start + dropped.count() + 1)
        };
        let mut candidates: Vec<Vec<usize>> = Vec::new();
        for column in then {
            let mut indexes: Vec<usize> = match candidates.last() {
                Some(previous) => previous.iter().flat_map(|index| next(index + 1)).collect(),
                None => next(0).collect(),
            };
            indexes.sort_unstable();
            indexes.dedup();
            indexes.retain(|index| may_be(column, &self.columns[*index]));
            candidates.push(Some(indexes).filter(|indexes| !indexes.is_empty())?);
        }
        // Remove the candidates that no candidate of the next column can follow.
        for number in (1..candidates.len()).rev() {
            let (before, after) = candidates.split_at_mut(number);
            before[number - 1].retain(|index| next(index + 1).any(|it| after[0].contains(&it)));
        }
        Some(candidates)
    }
}

fn contains(columns: &[Column], name: &str) -> bool {
    columns.iter().any(|column| column.name == name)
}

/// Returns the columns and paths of payload, key, event id and topic. No default stands in for
/// them: a migration usually fills such a column by an UPDATE, which a waiting event does not get.
fn essential_columns(mapping: &Mapping) -> impl Iterator<Item = &str> {
    let roles = [Role::Payload, Role::EventId].map(|role| mapping.column(role));
    roles.into_iter().flatten().chain(mapping.address_columns())
}

/// Returns the other columns and paths that become more than a header or the time.
fn content_columns(mapping: &Mapping) -> impl Iterator<Item = &str> {
    let has_fields = matches!(
        mapping.format,
        Format::Envelope | Format::CloudeventsStructured
    );
    let is_field =
        move |role: &Role| has_fields && !matches!(role, Role::Headers | Role::OccurredAt);
    let fields = Role::ALL.into_iter().filter(is_field);
    let additional = mapping.additional.iter();
    let additional = additional.filter(|one| one.placement != Placement::Header);
    fields
        .filter_map(|role| mapping.column(role))
        .chain(additional.map(|one| one.column.as_str()))
        .chain(mapping.schema_name.iter().flat_map(Template::columns))
        .chain(mapping.schemas.iter().flat_map(Rules::columns))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let column = |name: &&str| CatalogueColumn {
            name: Some((*name).to_owned()).filter(|name| name != "-"),
            type_oid: TEXT,
            before: match name.strip_prefix("new_") {
                Some("random") => None,
                value => Some(value.map(Into::into)),
            },
        };
        let today = CatalogueTable {
            columns: today.iter().map(column).collect(),
            ..CatalogueTable::default()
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
        // A column that has kept its name shows on which side the dropped one was.
        let then = ["at", "id", "sent"];
        assert_eq!(
            complete(&then, &["time", "id", "-"]),
            told(&["time", "id", "sent"], &[])
        );
        assert_eq!(
            complete(&then, &["-", "id", "sent", "new_a"]),
            told(&then, &["new_a=a"])
        );
        assert_eq!(
            complete(&then, &["at", "-", "done"]),
            told(&["at", "id", "done"], &[])
        );
        assert_eq!(
            complete(&then, &["at", "id", "-", "new_a", "new_b"]),
            told(&then, &["new_b=b"])
        );
    }
}
