//! Finds the columns that a mapping names in one version of a table.
//!
//! A [`Mapping`] is the configuration of one outbox table. It refers to columns by name, and gives
//! some of them a [`Role`], such as payload or event id. A row of the replication stream is a tuple
//! of values without names. A [`Shape`] connects the two: it resolves each name to a [`Field`], so
//! that no name is looked up for each row.
//!
//! `ALTER TABLE` makes a new version of the table, which gets a new shape. Each row is read with the
//! shape that its table had when the row was written.
//!
//! # Example
//!
//! A row was written when its table had the columns `id` and `body`. Before it is published,
//! `tenant text DEFAULT 'main'` is added.
//!
//! | name in the mapping | field | where the value comes from |
//! |---|---|---|
//! | `body` | `Column`, index 1 | The second value of the tuple |
//! | `tenant` | `Added`, index 0 | The shape, which has `main` for all its rows |
//! | `body->customer` | `JsonPath`, index 0 | The member `customer` of the JSON in `body` |
//!
//! A key or payload is *reworked* if it must be parsed, decoded or encoded. Otherwise the record
//! takes it straight from the tuple.

use std::sync::Arc;

use super::{
    catalogue::AddedColumn,
    column_types::{BYTEA, Form, TEXT, Types},
    connect::column::{Column as ConnectColumn, Declared},
    inner::Paths,
    mapping::{ColumnText, Encoding, Mapping, Role},
    own_messages,
    path::{Path, column_of},
    row::Unmappable,
    topic_template::{Part, Template},
};
use crate::core::wal::pgoutput::{Column, Relation};

/// Where a row has the value for one name in the mapping. The [`Form`] says how to read the value's
/// text: as JSON, as a number, as the hexadecimal digits of a `bytea`, and so on.
///
/// The indexes have 32 bits, so that a field fits into one register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// A column of the row. `index` counts the values of the tuple.
    Column { index: u32, form: Form },
    /// A column that was added after the row was written. `index` counts the added columns.
    Added { index: u32, form: Form },
    /// A value inside a JSON column. `index` counts the mapping's JSON paths.
    JsonPath { index: u32 },
}

impl Field {
    /// Returns the form of the column's type. A JSON path has [`Form::Path`], because the type of its
    /// value may differ from row to row.
    #[inline]
    pub fn form(self) -> Form {
        match self {
            Field::Column { form, .. } | Field::Added { form, .. } => form,
            Field::JsonPath { .. } => Form::Path,
        }
    }

    /// Returns the field's index in the tuple, if it is a column of the row.
    pub fn column_index(self) -> Option<usize> {
        match self {
            Field::Column { index, .. } => Some(index as usize),
            Field::Added { .. } | Field::JsonPath { .. } => None,
        }
    }

    pub fn is_json_path(self) -> bool {
        matches!(self, Field::JsonPath { .. })
    }
}

/// One part of a template such as `outbox.{aggregate_type}`, with its name resolved.
#[derive(Debug)]
pub enum TemplatePart {
    Literal(String),
    Column { field: Field, name: String },
}

/// One version of a table, resolved against its mapping.
///
/// A field is `None` if the mapping does not use it, or if the table lacks its column. If that
/// column is required, `error` is set too.
#[derive(Debug)]
pub struct Shape {
    pub mapping: Arc<Mapping>,
    /// The table's OID, or 0 if the rows do not come from the replication stream.
    pub(super) table_oid: u32,
    /// The names of the columns, in the order of the tuple.
    pub columns: Vec<String>,
    /// The OIDs of their types. A domain is replaced by its base type, whose OID survives a dump.
    pub(super) types: Vec<u32>,
    /// The value that all rows have in each added column. `None` is NULL.
    added_values: Vec<Option<Vec<u8>>>,
    pub(super) paths: Paths,

    /// The field of each role, indexed by `Role as usize`.
    roles: [Option<Field>; Role::ALL.len()],
    /// The template of the topic's name. Like the other templates, it omits a missing column.
    pub topic: Vec<TemplatePart>,
    pub key: Option<Field>,
    /// The field that gives the record's timestamp, if role `occurred_at` does not.
    pub timestamp: Option<Field>,
    /// The field with the trace context, which becomes headers.
    pub tracing: Option<Field>,
    /// The column by which a backfill or replay sorts the table.
    pub order_by: Option<Field>,
    /// One field for each entry of `mapping.additional`, which lists the columns without a role.
    pub additional: Vec<Option<Field>>,

    /// The template of a CloudEvent's attribute `source`.
    pub source: Vec<TemplatePart>,
    /// The template of the schema's name in Kafka Connect's JSON encoding.
    pub schema_name: Vec<TemplatePart>,
    /// The fields that select a schema from the registry or from files, with their names.
    schema_fields: Vec<(String, Field)>,
    connect_columns: ConnectColumns,
    pub(super) reworks_key: bool,
    pub(super) reworks_payload: bool,

    /// Why no row of this shape can be mapped. Usually the table lacks a required column.
    pub error: Option<Unmappable>,
    /// The rows come from the stream, and lack a column of their topic or key. They may have it under
    /// another name, so it is unknown which later events must wait for them.
    pub hides_address: bool,
}

impl Shape {
    /// Resolves `mapping` against the columns of `relation`.
    pub fn new(relation: &Relation, mapping: &Arc<Mapping>, types: &Types) -> Self {
        Shape::with_declared(relation, &[], mapping, types)
    }

    /// Like [`Shape::new`], but also takes the columns' declarations (precision, `NOT NULL`, default).
    /// Only Kafka Connect's encodings depend on them.
    pub fn with_declared(
        relation: &Relation,
        declared: &[Declared],
        mapping: &Arc<Mapping>,
        types: &Types,
    ) -> Self {
        Shape::with_added(relation, Vec::new(), declared, mapping, types)
    }

    /// Like [`Shape::with_declared`], for an older version of a table that has gained the `added`
    /// columns since.
    pub(super) fn with_added(
        relation: &Relation,
        added: Vec<AddedColumn>,
        declared: &[Declared],
        mapping: &Arc<Mapping>,
        types: &Types,
    ) -> Self {
        let columns = &relation.columns;
        let resolver = Resolver::new(columns, &added, mapping, types);
        let optional = |name: Option<&str>| resolver.field(name?);
        let key = optional(mapping.key.as_deref());
        let payload = optional(mapping.column(Role::Payload));
        let additional = mapping.additional.iter();
        let schema_name = mapping.schema_name.as_ref();
        Shape {
            mapping: mapping.clone(),
            table_oid: relation.id,
            columns: columns.iter().map(|it| it.name.clone()).collect(),
            types: columns.iter().map(|it| types.base(it.type_oid)).collect(),
            roles: Role::ALL.map(|role| optional(mapping.column(role))),
            topic: resolver.template(&mapping.route.template),
            key,
            timestamp: optional(mapping.timestamp.as_deref()),
            tracing: optional(mapping.tracing.as_deref()),
            order_by: resolver.column(&mapping.order_by),
            additional: additional.map(|it| resolver.field(&it.column)).collect(),
            source: resolver.template(&mapping.source),
            schema_name: schema_name.map_or(Vec::new(), |it| resolver.template(it)),
            schema_fields: resolver.schema_fields(),
            connect_columns: resolver.connect_columns(declared),
            reworks_key: key.is_some_and(Field::is_json_path)
                || mapping.key_encoding != Encoding::Text
                || mapping.column_text == ColumnText::Connect,
            reworks_payload: payload.is_some_and(Field::is_json_path)
                || mapping.value_encoding != Encoding::Text
                || mapping.decode_base64
                || mapping.schemas.is_some(),
            error: resolver.missing_column_error(),
            hides_address: false,
            paths: resolver.paths,
            added_values: added.into_iter().map(|column| column.value).collect(),
        }
    }

    /// Returns a shape with one text column, whose rows all fail with `error`. It lets a malformed
    /// logical message become a dead letter in the same way as a row.
    pub fn unmappable(mapping: &Arc<Mapping>, column: &str, error: Unmappable) -> Self {
        let relation = Relation {
            id: 0,
            namespace: mapping.table.schema.clone(),
            name: mapping.table.name.clone(),
            columns: vec![Column {
                name: column.into(),
                type_oid: TEXT,
            }],
        };
        Shape {
            error: Some(error),
            ..Shape::new(&relation, mapping, &Types::default())
        }
    }

    #[inline]
    pub fn role(&self, role: Role) -> Option<Field> {
        self.roles[role as usize]
    }

    /// Returns whether its rows were inserted into a table, and come from the stream. A logical message has no such row.
    pub fn is_of_streamed_table(&self) -> bool {
        self.table_oid != 0
    }

    /// Returns whether the table lacks a column of the topic's name.
    pub(super) fn lacks_topic_column(&self) -> bool {
        self.topic.len() < self.mapping.route.template.parts().len()
    }

    /// Returns whether the table lacks a column of a record's *address*: its topic and its key.
    pub fn lacks_address(&self) -> bool {
        self.lacks_topic_column() || (self.mapping.key.is_some() && self.key.is_none())
    }

    /// Returns the value of the [`Field::Added`] with this index, or `None` for NULL.
    pub(super) fn added_value(&self, index: u32) -> Option<&[u8]> {
        self.added_values[index as usize].as_deref()
    }

    /// Returns the mapping's JSON paths, each with its name.
    pub fn json_paths(&self) -> impl Iterator<Item = (Field, &str)> {
        let names = (0..).zip(self.paths.names());
        names.map(|(index, name)| (Field::JsonPath { index }, name.as_str()))
    }

    /// Returns the columns that the JSON paths lead into.
    pub fn json_columns(&self) -> impl Iterator<Item = Field> {
        self.paths.columns()
    }

    /// Returns the name of a column or JSON path. The shape keeps no names of added columns.
    pub fn name(&self, field: Field) -> Option<&str> {
        match field {
            Field::Column { index, .. } => Some(&self.columns[index as usize]),
            Field::Added { .. } => None,
            Field::JsonPath { index } => Some(&self.paths.names()[index as usize]),
        }
    }

    /// Returns the words by which an error message refers to the field.
    pub(super) fn describe(&self, field: Field) -> String {
        match self.name(field) {
            Some(own_messages::CONTENT) => "its message".into(),
            Some(name) => format!("column {name}"),
            None => "an added column".into(),
        }
    }

    /// Returns whether the tuple's value at `index` is a reworked payload, or is searched for JSON
    /// paths. Such a value must stay in its tuple even if it is very long.
    pub(super) fn reworks_column(&self, index: usize) -> bool {
        let is_it = |field: Field| field.column_index() == Some(index);
        self.json_columns().any(is_it)
            || (self.reworks_payload && self.role(Role::Payload).is_some_and(is_it))
    }

    /// Returns the field with this name among those that select a schema.
    pub(super) fn schema_field(&self, name: &str) -> Option<Field> {
        let found = self.schema_fields.iter().find(|(known, _)| known == name);
        found.map(|(_, field)| *field)
    }

    /// Returns the type that Kafka Connect gives the field. The mapping must use one of Connect's
    /// encodings.
    pub(super) fn connect_column(&self, field: Field) -> &ConnectColumn {
        match field {
            Field::Column { index, .. } => &self.connect_columns.columns[index as usize],
            Field::Added { index, .. } => &self.connect_columns.added[index as usize],
            Field::JsonPath { index } => &self.connect_columns.json_paths[index as usize],
        }
    }

    /// Returns the fields whose type affects the record. All others are used as text.
    pub(super) fn type_dependent_fields(&self) -> impl Iterator<Item = Field> {
        let payload = self.role(Role::Payload);
        let occurred_at = self.role(Role::OccurredAt);
        [payload, occurred_at, self.key, self.timestamp]
            .into_iter()
            .chain(self.additional.iter().copied())
            .flatten()
            .chain(self.json_columns())
    }

    #[cfg(test)]
    pub fn for_tests() -> Arc<Self> {
        let relation = Relation {
            id: 1,
            namespace: "public".into(),
            name: "outbox".into(),
            columns: Vec::new(),
        };
        let mapping = super::tests::mapping("table = \"outbox\"");
        Arc::new(Shape::new(&relation, &mapping, &Types::default()))
    }
}

/// The types that Kafka Connect gives the fields, in one list for each kind of [`Field`].
#[derive(Debug, Default)]
struct ConnectColumns {
    columns: Vec<ConnectColumn>,
    added: Vec<ConnectColumn>,
    json_paths: Vec<ConnectColumn>,
}

/// Looks up the names of a mapping while a shape is built.
struct Resolver<'a> {
    columns: &'a [Column],
    added: &'a [AddedColumn],
    mapping: &'a Mapping,
    types: &'a Types,
    paths: Paths,
}

impl<'a> Resolver<'a> {
    fn new(
        columns: &'a [Column],
        added: &'a [AddedColumn],
        mapping: &'a Mapping,
        types: &'a Types,
    ) -> Self {
        let mut resolver = Resolver {
            columns,
            added,
            mapping,
            types,
            paths: Paths::default(),
        };
        resolver.paths = match resolver.column(own_messages::CONTENT) {
            None => resolver.paths_into_columns(),
            Some(content) => resolver.paths_into_message(content),
        };
        resolver
    }

    /// Returns the column or the JSON path with this name. A column wins even if its name looks like
    /// a path.
    fn field(&self, name: &str) -> Option<Field> {
        self.column(name).or_else(|| {
            let index = self.paths.number(name)? as u32;
            Some(Field::JsonPath { index })
        })
    }

    /// Returns the column with this name, whether the row has it or it was added later.
    fn column(&self, name: &str) -> Option<Field> {
        if let Some(index) = self.columns.iter().position(|it| it.name == name) {
            let form = self.types.form(self.columns[index].type_oid);
            return Some(Field::Column {
                index: index as u32,
                form,
            });
        }
        let index = self.added.iter().position(|it| it.name == name)?;
        let form = self.types.form(self.added[index].type_oid);
        Some(Field::Added {
            index: index as u32,
            form,
        })
    }

    /// Resolves a template, and omits the parts whose columns are missing.
    fn template(&self, template: &Template) -> Vec<TemplatePart> {
        let resolve = |part: &Part| match part {
            Part::Literal(text) => Some(TemplatePart::Literal(text.clone())),
            Part::Column(name) => Some(TemplatePart::Column {
                field: self.field(name)?,
                name: name.clone(),
            }),
        };
        template.parts().iter().filter_map(resolve).collect()
    }

    fn schema_fields(&self) -> Vec<(String, Field)> {
        let rules = self.mapping.schemas.iter();
        rules
            .flat_map(|rules| rules.columns())
            .filter_map(|name| Some((name.to_owned(), self.field(name)?)))
            .collect()
    }

    /// Returns the error for the first required column that the table lacks.
    fn missing_column_error(&self) -> Option<Unmappable> {
        let mut required = self.mapping.columns();
        let name = required.find(|name| self.field(name).is_none())?;
        let column = column_of(name, |name| self.column(name).is_some());
        let text = format!(
            "its table had no column {column} when it was written; map the earlier column until such events are published"
        );
        Some(Unmappable::new("column_missing", text))
    }

    fn names_without_column(&self) -> impl Iterator<Item = &str> {
        let names = self.mapping.all_columns();
        names.filter(|name| self.column(name).is_none())
    }

    /// Returns the mapping's JSON paths that begin with a column of the table.
    fn paths_into_columns(&self) -> Paths {
        let mut paths = Paths::default();
        for name in self.names_without_column() {
            if let Some(path) = Path::parse(name)
                && let Some(column) = self.column(path.column)
            {
                paths.add(name, column, &path.steps);
            }
        }
        paths
    }

    /// Returns the JSON paths for a logical message that the application has written itself. Such a
    /// message is a row whose only column, `content`, holds a JSON object. So every name in the
    /// mapping is a path into that object.
    fn paths_into_message(&self, content: Field) -> Paths {
        let needs_object = true;
        let mut paths = Paths::new(needs_object);
        for name in self.names_without_column() {
            let steps = match Path::parse(name) {
                Some(path) => [&[path.column], &path.steps[..]].concat(),
                None => vec![name],
            };
            paths.add(name, content, &steps);
        }
        paths
    }

    /// Returns Kafka Connect's type for each field, or empty lists if the mapping needs none.
    fn connect_columns(&self, declared: &[Declared]) -> ConnectColumns {
        let mapping = self.mapping;
        if !mapping.has_connect_types() {
            return ConnectColumns::default();
        }
        let convert = |name: &str, name_in_schema: &str, type_oid: u32| {
            let is_decoded = mapping.decode_base64 && mapping.column(Role::Payload) == Some(name);
            let type_oid = if is_decoded {
                BYTEA
            } else {
                self.types.base(type_oid)
            };
            let declared = declared.iter().find(|declared| declared.name == name);
            ConnectColumn::new(name_in_schema, type_oid, declared)
        };
        let column = |it: &Column| convert(&it.name, &it.name, it.type_oid);
        let added = |it: &AddedColumn| convert(&it.name, &it.name, it.type_oid);
        let json_path = |name: &String| {
            let last_step = Path::parse(name).map_or(name.as_str(), |path| path.last_step());
            convert(name, last_step, TEXT)
        };
        ConnectColumns {
            columns: self.columns.iter().map(column).collect(),
            added: self.added.iter().map(added).collect(),
            json_paths: self.paths.names().iter().map(json_path).collect(),
        }
    }
}
