//! Gives the row of a dead letter the shape that the stream would give it, whatever has become of
//! its table's columns.

use std::sync::Arc;

use serde::{Deserialize, Serialize, de::IgnoredAny};

use crate::core::{
    record::{
        catalogue::{AddedColumn, CatalogueTable},
        column_types::{Form, TEXT, Types},
        emitted,
        mapping::Mapping,
        own_messages,
        path::column_of,
        payload::is_hex,
        row::Unmappable,
        shape::Shape,
    },
    wal::pgoutput::{Column, Relation, Tuple, Value},
};

/// The way out for a dead letter that cannot follow the mapping.
pub const RESEND: &str = "publish its row with `walpost dead-letters resend ID`";

/// The name that a column gets if no mapping may read it.
const HIDDEN: &str = "";

/// The columns of a table when a row was read. Versions up to 0.2.0 stored none of this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Layout {
    /// The table's OID if `columns` are those of the stream, in its order. Otherwise 0.
    pub table: u32,
    /// Names, and the OIDs of their types.
    pub columns: Vec<(String, u32)>,
    /// For a message of `walpost.emit`: the column of each role.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<Option<String>>,
}

impl Layout {
    pub fn of(shape: &Shape) -> Self {
        let is_message = emitted::is_message(&shape.columns);
        let roles = shape.mapping.roles.iter().filter(|_| is_message);
        let names = shape.columns.iter().cloned();
        Layout {
            table: shape.table_oid,
            columns: names.zip(shape.types.iter().copied()).collect(),
            roles: roles.cloned().collect(),
        }
    }

    pub fn index(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|(known, _)| known == name)
    }
}

/// A row that was read from a dead letter, or from its table for a resend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptRow {
    /// The columns in the order of `tuple`, which need not be the table's.
    pub names: Vec<String>,
    /// The values, in the format of the stream.
    pub tuple: Vec<u8>,
    pub(super) layout: Layout,
    /// A column that it lacks may have had a value.
    pub(super) is_partial: bool,
}

impl KeptRow {
    /// Returns a row that has all of today's columns, with these types.
    pub fn of_table(columns: Vec<(String, u32)>, tuple: Vec<u8>) -> Self {
        KeptRow {
            names: columns.iter().map(|(name, _)| name.clone()).collect(),
            tuple,
            layout: Layout {
                columns,
                ..Layout::default()
            },
            is_partial: false,
        }
    }

    /// Returns the row's shape, and the columns that are NULL because their values are unknown. The
    /// shape has a fault if the mapping needs more than was stored.
    pub fn shape<'m>(
        &self,
        mapping: &'m Arc<Mapping>,
        today: &CatalogueTable,
        types: &Types,
    ) -> (Shape, Vec<&'m str>) {
        if let Some(shape) = self.shape_of_message(mapping) {
            return (shape, Vec::new());
        }
        let (mut relation, mut added) = self.compare(mapping, today);
        let unknown = added
            .as_mut()
            .map(|added| today.stand_in(mapping, &relation, added));
        let values = self
            .names
            .iter()
            .zip(Tuple::from_bytes(&self.tuple).values());
        let stored = values.map(|(name, value)| match self.layout.index(name) {
            Some(index) => relation.columns[index].clone(),
            None => untyped_column(name, value, today, types),
        });
        let stored = stored.collect();
        let then = std::mem::replace(&mut relation.columns, stored);
        let exists = |name: &str| today.type_of(name).is_some();
        let is_in = |columns: &[Column], name: &str| columns.iter().any(|it| it.name == name);
        let lacking = mapping.all_columns().find_map(|name| {
            let column = column_of(name, |name| exists(name) || is_in(&then, name));
            if is_in(&relation.columns, column)
                || added.iter().flatten().any(|it| it.name == column)
            {
                return None;
            }
            let may_have_had = is_in(&then, column) || (added.is_none() && exists(column));
            (may_have_had || mapping.columns().any(|required| required == name)).then_some(column)
        });
        let mut shape = Shape::with(
            &relation,
            added.unwrap_or_default(),
            &today.declared,
            mapping,
            types,
        );
        if let Some(column) = lacking {
            // Version 0.2.0 left out the NULLs of a giant row, so the column may not be the cause.
            let cause = if self.is_partial && self.layout.columns.is_empty() {
                "only a part of its row".to_owned()
            } else {
                format!("no column {column} that the mapping can read")
            };
            let text = format!(
                "the dead letter has {cause}: {RESEND}; or map the earlier column until such events are published"
            );
            shape.error = Some(Unmappable::new("column_missing", text));
        }
        (shape, unknown.unwrap_or_default())
    }

    /// Returns the row's version of the table with today's names, and the columns that were added
    /// since, if those are known.
    fn compare(
        &self,
        mapping: &Mapping,
        today: &CatalogueTable,
    ) -> (Relation, Option<Vec<AddedColumn>>) {
        let column = |(name, type_oid)| Column { name, type_oid };
        let mut relation = Relation {
            id: 0,
            namespace: mapping.table.schema.clone(),
            name: mapping.table.name.clone(),
            columns: self.layout.columns.iter().cloned().map(column).collect(),
        };
        if self.layout.table != 0 && self.layout.table == today.oid {
            let added = today.complete_stored(&mut relation);
            return (relation, Some(added));
        }
        let untyped = self
            .names
            .iter()
            .filter(|name| self.layout.index(name).is_none());
        relation
            .columns
            .extend(untyped.map(|name| column((name.clone(), TEXT))));
        // Without the order of the columns, one that looks new may be a renamed one.
        let has_all = relation
            .columns
            .iter()
            .all(|it| today.type_of(&it.name).is_some());
        let added = (has_all && !self.is_partial).then(|| today.added(&relation));
        (relation, added)
    }

    fn shape_of_message(&self, mapping: &Arc<Mapping>) -> Option<Shape> {
        if self.names == [own_messages::CONTENT] {
            return Some(own_messages::shape(mapping));
        }
        // A message has roles, and takes their names from the mapping.
        let present_name = |name: &String| {
            let role = self
                .layout
                .roles
                .iter()
                .position(|it| it.as_ref() == Some(name));
            let present = role.and_then(|role| mapping.roles.get(role));
            present
                .map_or(name.as_str(), |it| it.as_deref().unwrap_or(HIDDEN))
                .to_owned()
        };
        emitted::stored(
            mapping,
            &self.names.iter().map(present_name).collect::<Vec<_>>(),
        )
    }
}

/// Gives a column whose type was not stored its present type. It is hidden if its text may be that
/// of another type, and so stand for other bytes.
fn untyped_column(name: &str, value: Value<'_>, today: &CatalogueTable, types: &Types) -> Column {
    let fits = |type_oid: &u32| match (value, types.form(*type_oid)) {
        (Value::Text(text), Form::Json) => serde_json::from_slice::<IgnoredAny>(text).is_ok(),
        (Value::Text(text), form) => is_hex(text) == (form == Form::Bytea),
        _ => true,
    };
    let typed = today.type_of(name).filter(fits);
    Column {
        name: typed.map_or(HIDDEN, |_| name).to_owned(),
        type_oid: typed.unwrap_or(TEXT),
    }
}
