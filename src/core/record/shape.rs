//! Finds the mapped columns in one version of a table.

use std::sync::Arc;

use super::{
    catalogue::AddedColumn,
    column_types::{BYTEA, Form, TEXT, Types},
    connect::column::{self as connect, Declared},
    inner::Paths,
    mapping::{ColumnText, Encoding, Mapping, Role},
    own_messages,
    path::{Path, column_of},
    row::Unmappable,
    topic_template::{Part, Template},
};
use crate::core::wal::pgoutput::{Column, Relation};

/// A column's place in the tuple. Behind those come the columns that were added since, and then the paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    pub index: usize,
    pub form: Form,
}

/// A piece of a template, with its column found.
#[derive(Debug)]
pub enum TemplatePart {
    Literal(String),
    Column { field: Field, name: String },
}

/// Where the mapped columns of one version of the table are.
#[derive(Debug)]
pub struct Shape {
    pub mapping: Arc<Mapping>,
    /// The names of all columns, by their place in the tuple.
    pub columns: Vec<String>,
    /// Their types. A domain is replaced by its base type, whose OID outlasts a dump.
    pub(super) types: Vec<u32>,
    /// 0 unless the row is one of the stream.
    pub(super) table_oid: u32,
    roles: [Option<Field>; Role::ALL.len()],
    pub topic: Vec<TemplatePart>,
    pub source: Vec<TemplatePart>,
    pub schema_name: Vec<TemplatePart>,
    /// The columns that select a schema.
    schema_fields: Vec<(String, Field)>,
    pub key: Option<Field>,
    pub timestamp: Option<Field>,
    pub tracing: Option<Field>,
    pub order_by: Option<Field>,
    /// As in `mapping.additional`; `None`: this table has no such column, which is allowed.
    pub additional: Vec<Option<Field>>,
    /// Values of columns that the table got since. Their fields follow those of the tuple.
    pub added: Vec<Option<Vec<u8>>>,
    pub(super) paths: Paths,
    /// Connect's type of each field, by its index; none unless the mapping needs them.
    pub(super) connect: Vec<connect::Column>,
    /// The key is not simply a column's text or bytes.
    pub(super) reworks_key: bool,
    pub(super) reworks_payload: bool,
    /// Rows have a key or a topic, but under a name that is no longer known.
    pub hides_address: bool,
    /// Why rows of this version of the table cannot be mapped: a mapped column that it doesn't have.
    pub error: Option<Unmappable>,
}

impl Shape {
    pub fn new(relation: &Relation, mapping: &Arc<Mapping>, types: &Types) -> Self {
        Shape::with_declared(relation, &[], mapping, types)
    }

    /// With what Connect's types depend on beside the columns' own.
    pub fn with_declared(
        relation: &Relation,
        declared: &[Declared],
        mapping: &Arc<Mapping>,
        types: &Types,
    ) -> Self {
        Shape::with(relation, Vec::new(), declared, mapping, types)
    }

    /// `added`: columns that the table got since.
    pub(super) fn with(
        relation: &Relation,
        added: Vec<AddedColumn>,
        declared: &[Declared],
        mapping: &Arc<Mapping>,
        types: &Types,
    ) -> Self {
        let columns = || {
            let then = relation.columns.iter();
            let then = then.map(|column| (&*column.name, column.type_oid));
            let added = added.iter().map(|column| (&*column.name, column.type_oid));
            then.chain(added).enumerate()
        };
        let column = |name: &str| {
            let (index, (_, type_oid)) = columns().find(|(_, (column, _))| *column == name)?;
            Some(Field {
                index,
                form: types.form(type_oid),
            })
        };
        let paths = paths(mapping, column);
        let field = |name: &str| {
            column(name).or_else(|| {
                Some(Field {
                    index: columns().count() + paths.number(name)?,
                    form: Form::Path,
                })
            })
        };
        let is_path = |name: Option<&str>| name.is_some_and(|name| paths.number(name).is_some());
        let named = |name: &Option<String>| field(name.as_deref()?);
        let slots = |template: &Template| {
            let slot = |part: &Part| match part {
                Part::Literal(text) => Some(TemplatePart::Literal(text.clone())),
                Part::Column(name) => Some(TemplatePart::Column {
                    field: field(name)?,
                    name: name.clone(),
                }),
            };
            template.parts().iter().filter_map(slot).collect()
        };
        let mut connect = Vec::new();
        if mapping.has_connect_types() {
            let columns = columns().map(|(_, column)| column);
            let inner = paths.names().iter().map(|name| (name.as_str(), TEXT));
            connect.extend(columns.chain(inner).map(|(name, type_oid)| {
                let is_decoded =
                    mapping.decode_base64 && mapping.column(Role::Payload) == Some(name);
                let type_oid = if is_decoded {
                    BYTEA
                } else {
                    types.base(type_oid)
                };
                let declared = declared.iter().find(|declared| declared.name == name);
                let path = Path::parse(name).filter(|_| is_path(Some(name)));
                connect::Column::new(
                    path.map_or(name, |path| path.last_step()),
                    type_oid,
                    declared,
                )
            }));
        }
        let additional = mapping.additional.iter();
        let schema_fields = mapping.schemas.iter().flat_map(|rules| rules.columns());
        let schema_fields = schema_fields.filter_map(|name| Some((name.to_owned(), field(name)?)));
        Shape {
            schema_fields: schema_fields.collect(),
            columns: relation.columns.iter().map(|c| c.name.clone()).collect(),
            types: relation.columns.iter().map(|c| types.base(c.type_oid)).collect(),
            table_oid: relation.id,
            roles: Role::ALL.map(|role| field(mapping.column(role)?)),
            topic: slots(&mapping.route.template),
            source: slots(&mapping.source),
            schema_name: mapping.schema_name.as_ref().map_or(Vec::new(), slots),
            key: named(&mapping.key),
            timestamp: named(&mapping.timestamp),
            tracing: named(&mapping.tracing),
            order_by: column(&mapping.order_by),
            additional: additional.map(|one| field(&one.column)).collect(),
            error: mapping.columns().find(|name| field(name).is_none()).map(|name| {
                let column = column_of(name, |name| column(name).is_some());
                let text = format!("its table had no column {column} when it was written; map the earlier column until such events are published");
                Unmappable::new("column_missing", text)
            }),
            reworks_key: is_path(mapping.key.as_deref())
                || mapping.key_encoding != Encoding::Text
                || mapping.column_text == ColumnText::Connect,
            reworks_payload: is_path(mapping.column(Role::Payload))
                || mapping.value_encoding != Encoding::Text
                || mapping.decode_base64
                || mapping.schemas.is_some(),
            connect,
            paths,
            mapping: mapping.clone(),
            hides_address: false,
            added: added.into_iter().map(|column| column.value).collect(),
        }
    }

    /// Of something that is no row and is kept in one column of this name.
    pub fn unmappable(mapping: &Arc<Mapping>, column: &str, fault: Unmappable) -> Self {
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
            error: Some(fault),
            ..Shape::new(&relation, mapping, &Types::default())
        }
    }

    /// Returns whether a column of the topic or the key is missing.
    pub fn lacks_address(&self) -> bool {
        (self.mapping.key.is_some() && self.key.is_none())
            || self.topic.len() < self.mapping.route.template.parts().len()
    }

    /// The value of a column that the row's version of the table lacked; `None`: it had it.
    pub fn added_value(&self, index: usize) -> Option<Option<&[u8]>> {
        let added = index.checked_sub(self.columns.len())?;
        self.added.get(added).map(Option::as_deref)
    }

    /// The mapping's paths, each with its index.
    pub fn paths(&self) -> impl Iterator<Item = (usize, &str)> {
        let first = self.columns.len() + self.added.len();
        (first..).zip(self.paths.names().iter().map(String::as_str))
    }

    /// The number of the path that has this index.
    pub(super) fn path_at(&self, index: usize) -> Option<usize> {
        index.checked_sub(self.columns.len() + self.added.len())
    }

    /// Of a column or path; `None`: the column was added since.
    pub fn name(&self, index: usize) -> Option<&str> {
        let name = match self.path_at(index) {
            Some(number) => self.paths.names().get(number),
            None => self.columns.get(index),
        };
        name.map(String::as_str)
    }

    /// For messages.
    pub(super) fn describe(&self, index: usize) -> String {
        match self.name(index) {
            Some(own_messages::CONTENT) => "its message".into(),
            Some(name) => format!("column {name}"),
            None => "an added column".into(),
        }
    }

    /// The columns that paths lead into.
    pub fn json_columns(&self) -> impl Iterator<Item = Field> {
        self.paths.columns()
    }

    /// The column is parsed, decoded or encoded as a part of its row, however long it is.
    pub(super) fn reworks(&self, index: usize) -> bool {
        let payload = self.role(Role::Payload).filter(|_| self.reworks_payload);
        self.json_columns()
            .chain(payload)
            .any(|field| field.index == index)
    }

    pub(super) fn schema_field(&self, name: &str) -> Option<Field> {
        let found = self.schema_fields.iter().find(|(known, _)| known == name);
        found.map(|(_, field)| *field)
    }

    pub fn role(&self, role: Role) -> Option<Field> {
        self.roles[role as usize]
    }

    /// The fields that become something else than their text, by their types.
    pub(super) fn typed(&self) -> impl Iterator<Item = Field> {
        let roles = [Role::Payload, Role::OccurredAt].map(|role| self.role(role));
        let more = roles.into_iter().chain([self.key, self.timestamp]);
        let more = more.chain(self.additional.iter().copied()).flatten();
        more.chain(self.json_columns())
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

/// The names of the mapping that are no column, but lead into one.
fn paths(mapping: &Mapping, column: impl Fn(&str) -> Option<Field>) -> Paths {
    let message = column(own_messages::CONTENT);
    let mut paths = Paths::new(message.is_some());
    for name in mapping.all_columns().filter(|name| column(name).is_none()) {
        match (message, Path::parse(name)) {
            (Some(message), None) => paths.add(name, message, &[name]),
            (Some(message), Some(path)) => {
                paths.add(name, message, &[&[path.column], &path.steps[..]].concat());
            }
            (None, Some(path)) => {
                if let Some(field) = column(path.column) {
                    paths.add(name, field, &path.steps);
                }
            }
            (None, None) => {}
        }
    }
    paths
}
