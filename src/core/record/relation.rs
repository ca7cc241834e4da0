//! Relation messages → where our columns are. Each row is read by the shape that its table had
//! when the row was written.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Once},
};

use tracing::warn;

use super::mapping::{ColumnText, Encoding, OnPoison};
pub use super::mapping::{Mapping, Role};
use super::{
    connect::column::{self as connect, Declared},
    inner::Paths,
    own_messages,
    path::{Path, column_of},
    row::Unmappable,
    stored::KeptRow,
    today::{Added, Today},
};
pub use crate::core::record::column_types::{Form, Types};
use crate::core::record::{
    column_types::{BYTEA, TEXT},
    emitted::{self, Messages},
    topic_template::{Part, Template},
};
use crate::core::wal::{
    pgoutput::{Column, Relation},
    position::Lsn,
};

/// A column's place in the tuple. Behind those come the columns that were added since, and then the paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    pub index: usize,
    pub form: Form,
}

/// A piece of a template, with its column found.
#[derive(Debug)]
pub enum Slot {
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
    pub topic: Vec<Slot>,
    pub source: Vec<Slot>,
    pub schema_name: Vec<Slot>,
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
    pub hides_place: bool,
    /// Why rows of this version of the table cannot be mapped: a mapped column that it doesn't have.
    pub fault: Option<Unmappable>,
}

impl Shape {
    pub fn new(relation: &Relation, mapping: &Arc<Mapping>, types: &Types) -> Self {
        Shape::declared(relation, &[], mapping, types)
    }

    /// With what Connect's types depend on beside the columns' own.
    pub fn declared(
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
        added: Vec<Added>,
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
                Part::Literal(text) => Some(Slot::Literal(text.clone())),
                Part::Column(name) => Some(Slot::Column {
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
            fault: mapping.columns().find(|name| field(name).is_none()).map(|name| {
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
            hides_place: false,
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
            fault: Some(fault),
            ..Shape::new(&relation, mapping, &Types::default())
        }
    }

    /// Returns whether a column of the topic or the key is missing.
    pub fn lacks_place(&self) -> bool {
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
    fn typed(&self) -> impl Iterator<Item = Field> {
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

/// What is known of a table of the stream.
#[derive(Clone, Debug)]
pub enum Table {
    /// Not a configured one: its rows are passed over.
    Other,
    Ours(Arc<Shape>),
}

/// A configured table in this database.
#[derive(Debug)]
struct Ours {
    mapping: Arc<Mapping>,
    /// It is ours under any name it had then, and the table that had the configured name then is ours too: it may
    /// have been dropped and created again since.
    today: Today,
}

/// The tables of the stream, by OID.
#[derive(Debug)]
pub struct Relations {
    ours: Vec<Ours>,
    /// Of the mapping that takes messages, if one does.
    messages: Option<Messages>,
    /// Of the mappings that list prefixes of the application's own messages.
    own_messages: Vec<Messages>,
    types: Types,
    /// Types that the catalogue didn't have when it was read, and was read again for.
    looked_for: HashSet<u32>,
    known: BTreeMap<u32, Table>,
    /// The table that was described last, by its OID, and whether it is ours.
    described: Option<(u32, bool)>,
    /// Limits the warning about the unknown values of dead letters.
    warned: Once,
}

impl Relations {
    pub fn new(mappings: Vec<Arc<Mapping>>) -> Self {
        let messages = mappings.iter().find(|mapping| mapping.messages);
        let messages = messages.map(Messages::new);
        let listing = mappings
            .iter()
            .filter(|mapping| !mapping.message_prefixes.is_empty());
        let own_messages = listing.map(Messages::own).collect();
        let ours = mappings.into_iter();
        Relations {
            messages,
            own_messages,
            ours: ours
                .map(|mapping| Ours {
                    mapping,
                    today: Today::default(),
                })
                .collect(),
            types: Types::default(),
            looked_for: HashSet::new(),
            known: BTreeMap::new(),
            described: None,
            warned: Once::new(),
        }
    }

    /// A new stream describes every table again. `tables` are those of the mappings, in their order.
    pub fn restart(&mut self, tables: Vec<Today>, types: Types) {
        for (ours, today) in self.ours.iter_mut().zip(tables) {
            if ours.mapping.messages
                && let Some(messages) = &mut self.messages
            {
                messages.beside(&today, &types);
            }
            ours.today = today;
        }
        self.types = types;
        self.known.clear();
    }

    /// The catalogue was read again.
    pub fn know(&mut self, types: Types) {
        self.types = types;
    }

    /// Notes a table's shape, which holds for the rows that follow. `commit`: of their transaction.
    ///
    /// Returns `false` if the catalogue must be read again, because a mapped column has vanished
    /// since it was read, or has a new type. That happens once for each change.
    #[must_use]
    pub fn learn(&mut self, relation: &Relation, commit: Lsn) -> bool {
        let mut settled = true;
        let table = match self.ours(relation) {
            None => Table::Other,
            Some(Ours { mapping, today }) => {
                let (mut complete, mut added) = (relation.clone(), Vec::new());
                if commit <= today.as_of {
                    if today.oid == relation.id {
                        added = today.complete(&mut complete);
                    }
                    for column in today.stand_in(mapping, &complete, &mut added) {
                        warn!(
                            "waiting events of table {} were written without column {column}: they are published as if it were NULL",
                            mapping.table
                        );
                    }
                }
                let mut shape =
                    Shape::with(&complete, added, &today.declared, mapping, &self.types);
                shape.hides_place = shape.lacks_place();
                settled = shape.fault.is_none() || !today.is_older_than(commit);
                for field in shape.typed() {
                    if field.form == Form::Gone
                        && let Some(column) = relation.columns.get(field.index)
                    {
                        settled &= !self.looked_for.insert(column.type_oid);
                    }
                }
                Table::Ours(Arc::new(shape))
            }
        };
        self.described = Some((relation.id, matches!(table, Table::Ours(_))));
        self.known.insert(relation.id, table);
        settled
    }

    /// The OID of the table that was described since the last call, and whether its rows are read.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.described.take()
    }

    pub fn is_ours(&self, relation: &Relation) -> bool {
        self.ours(relation).is_some()
    }

    /// By its OID before its name: names may have been exchanged.
    fn ours(&self, relation: &Relation) -> Option<&Ours> {
        let named = |mapping: &Mapping| {
            let table = &mapping.table;
            relation.namespace == table.schema && relation.name == table.name
        };
        let by_oid = self.ours.iter().find(|ours| ours.today.oid == relation.id);
        by_oid.or_else(|| self.ours.iter().find(|ours| named(&ours.mapping)))
    }

    /// Returns the shape of a dead letter's row, or `None` if its table is not configured.
    pub fn shape_of_stored(&self, outbox: &str, row: &KeptRow) -> Option<Arc<Shape>> {
        let mut ours = self.ours.iter();
        let Ours { mapping, today } = ours.find(|ours| ours.mapping.table.is(outbox))?;
        let (shape, unknown) = row.shape(mapping, today, &self.types);
        if let Some(column) = unknown.first() {
            self.warned.call_once(|| {
                warn!(
                    "dead letters of table {outbox} were written without column {column}: \
                     they are published as if it were NULL"
                );
            });
        }
        Some(Arc::new(shape))
    }

    /// Tables whose dead letters hold no keys.
    pub fn loose(&self) -> Vec<Box<str>> {
        let mappings = self.ours.iter().map(|ours| &ours.mapping);
        let loose = mappings.filter(|mapping| mapping.on_poison != OnPoison::HoldKey);
        loose
            .map(|mapping| mapping.table.to_string().into())
            .collect()
    }

    pub fn mappings(&self) -> impl Iterator<Item = &Arc<Mapping>> {
        self.ours.iter().map(|ours| &ours.mapping)
    }

    /// The mapping of the outbox table with this name.
    pub fn mapping_of(&self, outbox: &str) -> Option<&Arc<Mapping>> {
        let mappings = self.ours.iter().map(|ours| &ours.mapping);
        mappings
            .into_iter()
            .find(|mapping| mapping.table.is(outbox))
    }

    /// What makes rows of messages of prefix `walpost`; `None`: nothing does.
    pub fn messages(&self) -> Option<&Messages> {
        self.messages.as_ref()
    }

    /// What makes rows of transactional messages with this prefix; `None`: nothing does.
    pub fn messages_of(&self, prefix: &[u8]) -> Option<&Messages> {
        if prefix == emitted::PREFIX {
            return self.messages();
        }
        let mut own = self.own_messages.iter();
        own.find(|messages| messages.mapping().lists_prefix(prefix))
    }

    /// `None`: a row of a table that was never described.
    pub fn table(&self, relation: u32) -> Option<&Table> {
        self.known.get(&relation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::tests::mapping;

    #[test]
    fn the_catalogue_is_read_again_once_for_each_type_it_lacked() {
        let mapping = mapping("table = \"outbox\"\ntopic = \"t\"\nkey = \"\"");
        let relation = |id, payload| Relation {
            id,
            namespace: "public".into(),
            name: if id == 1 { "outbox" } else { "other" }.into(),
            columns: vec![Column {
                name: "payload".into(),
                type_oid: payload,
            }],
        };
        let today = || Today {
            oid: 1,
            ..Today::default()
        };
        let mut relations = Relations::new(vec![mapping]);
        relations.restart(
            vec![today()],
            Types::new([(20_000, BYTEA), (20_001, 20_001)].into_iter()),
        );
        for known in [BYTEA, 25, 20_000, 20_001] {
            assert!(relations.learn(&relation(1, known), Lsn::ZERO));
        }
        assert!(
            relations.learn(&relation(2, 30_000), Lsn::ZERO),
            "not our table"
        );
        assert!(!relations.learn(&relation(1, 30_000), Lsn::ZERO));
        assert!(
            relations.learn(&relation(1, 30_000), Lsn::ZERO),
            "it is gone"
        );
        relations.restart(vec![today()], Types::new([(30_000, BYTEA)].into_iter()));
        assert!(relations.learn(&relation(1, 30_000), Lsn::ZERO));
        let Some(Table::Ours(shape)) = relations.table(1) else {
            panic!()
        };
        assert_eq!(
            shape.role(Role::Payload).map(|field| field.form),
            Some(Form::Bytea)
        );
        assert!(
            !relations.learn(&relation(1, 30_001), Lsn::ZERO),
            "another one"
        );
    }
}
