//! Prepares the row of a dead letter to be mapped again.
//!
//! A *dead letter* is an event that could not be delivered. It keeps the values of its row by name, and
//! a [`Layout`] with the columns that the table had then. Before it is sent, the table may be altered,
//! and so may its *mapping*, which is the table's configuration. The row must then give the same
//! record as if it were still waiting in the replication stream, or else give none.
//!
//! [`KeptRow::shape`] therefore builds a [`Shape`], which says where the row has each value that the
//! mapping names. It compares three lists of columns:
//!
//! | list | columns |
//! |---|---|
//! | original | Those that the table had when the row was read |
//! | stored | Those whose values the dead letter has. It may lack some, such as very long ones |
//! | catalogue | Those that the table has according to PostgreSQL's catalogue |
//!
//! # Example
//!
//! The original columns are `id`, `body` and `note`, and only the first two were stored. Later `body`
//! is renamed to `payload`, and `tenant` is added with a default. The mapping may then read `payload`,
//! and may use `tenant` as a header. If it reads `note`, the row fails, because that value is lost.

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

/// The advice for an operator whose dead letter lacks a value that the mapping needs.
pub const RESEND: &str = "publish its row with `walpost dead-letters resend ID`";

/// A column gets this name to keep the mapping from reading it.
const HIDDEN: &str = "";

/// The original columns of a dead letter's row. It is stored as JSON, so its fields must keep their
/// names. It is empty in the dead letters of walpost 0.2.0 and earlier.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Layout {
    /// The table's OID, if `columns` came from the replication stream and so are complete and in the
    /// table's order. Otherwise it is 0.
    pub table: u32,
    /// The name of each column, and the OID of its type.
    pub columns: Vec<(String, u32)>,
    /// If the event is a logical message of `walpost.emit`, this has the name under which the value of
    /// each role (payload, event id and so on) was stored, indexed by `Role as usize`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<Option<String>>,
}

impl Layout {
    /// Returns the layout to store with a row of this shape.
    pub fn of(shape: &Shape) -> Self {
        let names = shape.columns.iter().cloned();
        let roles = if emitted::is_message(&shape.columns) {
            shape.mapping.roles.to_vec()
        } else {
            Vec::new()
        };
        Layout {
            table: shape.table_oid,
            columns: names.zip(shape.types.iter().copied()).collect(),
            roles,
        }
    }

    /// Returns the index in `columns` of the column with this name.
    pub fn index(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|(known, _)| known == name)
    }
}

/// A row that was read from a dead letter, or from its table because an operator asked to resend it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptRow {
    /// The names of the stored columns in the order of `tuple`, which need not be the table's order.
    pub names: Vec<String>,
    /// The stored values, encoded as a tuple of pgoutput.
    pub tuple: Vec<u8>,
    pub(super) layout: Layout,
    /// Some of the row's values may not have been stored.
    pub(super) is_partial: bool,
}

/// The version of the table from which a row was read.
struct OriginalTable {
    /// The original columns, under their current names as far as those are known. The columns of the
    /// row's [`Layout`] come first, in its order.
    relation: Relation,
    /// The columns that were added since, or `None` if they cannot be determined.
    added: Option<Vec<AddedColumn>>,
}

impl KeptRow {
    /// Returns a row that was just selected from its table. `columns` has the name and type of each
    /// value in `tuple`.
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

    /// Returns the row's shape, and the names of the columns that count as NULL because their values
    /// are unknown. The shape has an error if the mapping needs a value that was not stored.
    pub fn shape<'m>(
        &self,
        mapping: &'m Arc<Mapping>,
        catalogue: &CatalogueTable,
        types: &Types,
    ) -> (Shape, Vec<&'m str>) {
        if let Some(shape) = self.shape_of_message(mapping) {
            return (shape, Vec::new());
        }
        let mut original = self.original_table(mapping, catalogue);
        let assumed_null = match &mut original.added {
            Some(added) => catalogue.choose_substitutes(mapping, &original.relation, added),
            None => Vec::new(),
        };
        let stored = self.stored_columns(&original, catalogue, types);
        let missing = find_missing_column(mapping, &original, &stored, catalogue);

        let relation = Relation {
            columns: stored,
            ..original.relation
        };
        let added = original.added.unwrap_or_default();
        let mut shape = Shape::with_added(&relation, added, &catalogue.declared, mapping, types);
        if let Some(column) = missing {
            shape.error = Some(self.missing_column_error(column));
        }
        (shape, assumed_null)
    }

    /// Reconstructs the version of the table from which the row was read.
    fn original_table(&self, mapping: &Mapping, catalogue: &CatalogueTable) -> OriginalTable {
        let column = |(name, type_oid)| Column { name, type_oid };
        let mut relation = Relation {
            id: 0,
            namespace: mapping.table.schema.clone(),
            name: mapping.table.name.clone(),
            columns: self.layout.columns.iter().cloned().map(column).collect(),
        };
        // If the layout has this very table's columns in their order, even renames can be traced.
        if self.layout.table != 0 && self.layout.table == catalogue.oid {
            let added = Some(catalogue.reconcile_dead_letter(&mut relation));
            return OriginalTable { relation, added };
        }
        // Otherwise only the names can be compared, and the layout may lack some of them.
        for name in &self.names {
            if self.layout.index(name).is_none() {
                relation.columns.push(column((name.clone(), TEXT)));
            }
        }
        // A column that looks new may be a renamed one, or one whose value was not stored.
        let still_exists = |column: &Column| catalogue.type_of(&column.name).is_some();
        let is_comparable = relation.columns.iter().all(still_exists) && !self.is_partial;
        let added = is_comparable.then(|| catalogue.added_by_name(&relation));
        OriginalTable { relation, added }
    }

    /// Returns the column of each value in the tuple, with its current name and its original type.
    fn stored_columns(
        &self,
        original: &OriginalTable,
        catalogue: &CatalogueTable,
        types: &Types,
    ) -> Vec<Column> {
        let values = Tuple::from_bytes(&self.tuple).values();
        let column = |(name, value): (&String, Value<'_>)| match self.layout.index(name) {
            Some(index) => original.relation.columns[index].clone(),
            None => column_without_stored_type(name, value, catalogue, types),
        };
        self.names.iter().zip(values).map(column).collect()
    }

    fn missing_column_error(&self, column: &str) -> Unmappable {
        // walpost 0.2.0 stored a very long row without its NULLs, so this column may not be the cause.
        let cause = if self.is_partial && self.layout.columns.is_empty() {
            "only a part of its row".to_owned()
        } else {
            format!("no column {column} that the mapping can read")
        };
        let text = format!(
            "the dead letter has {cause}: {RESEND}; or map the earlier column until such events are published"
        );
        Unmappable::new("column_missing", text)
    }

    /// Returns the shape if the event is a logical message, and `None` if it is a row of a table. A
    /// message is stored like a row, but changes to the table do not affect it.
    fn shape_of_message(&self, mapping: &Arc<Mapping>) -> Option<Shape> {
        // A message that the application has written itself is stored whole, in one column.
        if self.names == [own_messages::CONTENT] {
            return Some(own_messages::shape(mapping));
        }
        let current_name = |name: &String| self.current_name_of_role(name, mapping).to_owned();
        let names: Vec<_> = self.names.iter().map(current_name).collect();
        emitted::stored(mapping, &names)
    }

    /// A message of `walpost.emit` has a value for each role, which is stored under the name of the
    /// role's column. Returns the name that `mapping` uses for the role that was stored as `name`.
    fn current_name_of_role<'a>(&self, name: &'a str, mapping: &'a Mapping) -> &'a str {
        let mut stored_names = self.layout.roles.iter();
        let role = stored_names.position(|stored| stored.as_deref() == Some(name));
        match role.and_then(|role| mapping.roles.get(role)) {
            Some(Some(current_name)) => current_name,
            // The mapping has switched this role off.
            Some(None) => HIDDEN,
            None => name,
        }
    }
}

/// Returns the first column that the mapping needs, and that has neither a stored value nor a substitute.
/// Even an optional column is needed if the row may have had it, because the record would silently
/// lose its value.
fn find_missing_column<'m>(
    mapping: &'m Mapping,
    original: &OriginalTable,
    stored: &[Column],
    catalogue: &CatalogueTable,
) -> Option<&'m str> {
    let exists = |name: &str| catalogue.type_of(name).is_some();
    let is_original = |name: &str| original.relation.columns.iter().any(|it| it.name == name);
    let is_stored = |name: &str| stored.iter().any(|it| it.name == name);
    let is_added = |name: &str| original.added.iter().flatten().any(|it| it.name == name);
    for name in mapping.all_columns() {
        // The name may be a JSON path, which needs the column that it leads into.
        let column = column_of(name, |name| exists(name) || is_original(name));
        if is_stored(column) || is_added(column) {
            continue;
        }
        let is_required = mapping.columns().any(|required| required == name);
        let row_may_have_had = is_original(column) || (original.added.is_none() && exists(column));
        if is_required || row_may_have_had {
            return Some(column);
        }
    }
    None
}

/// Returns a column whose type the dead letter has not stored, with the type from the catalogue.
///
/// The column is hidden if its value does not look like that type. The type may have changed then, and
/// the same text would give other bytes: `\x41` is one byte as a `bytea`, but four as a `text`.
fn column_without_stored_type(
    name: &str,
    value: Value<'_>,
    catalogue: &CatalogueTable,
    types: &Types,
) -> Column {
    let looks_like = |type_oid: u32| match (value, types.form(type_oid)) {
        (Value::Text(text), Form::Json) => serde_json::from_slice::<IgnoredAny>(text).is_ok(),
        (Value::Text(text), Form::Bytea) => is_hex(text),
        (Value::Text(text), _) => !is_hex(text),
        _ => true,
    };
    match catalogue.type_of(name) {
        Some(type_oid) if looks_like(type_oid) => Column {
            name: name.to_owned(),
            type_oid,
        },
        _ => Column {
            name: HIDDEN.to_owned(),
            type_oid: TEXT,
        },
    }
}
