//! Keeps track of the tables in the replication stream.
//!
//! An insert in the stream names its table only by OID. Before a table's first row, and again after
//! each `ALTER TABLE`, pgoutput sends a `Relation` message with the table's name and columns.
//! [`Relations::learn`] takes that message, and [`Relations::table`] then says how to read the rows.
//!
//! - A *mapping* is the configuration of one outbox table.
//! - A *shape* is a mapping resolved against the columns of one version of the table.
//! - The *catalogue* is what PostgreSQL's system catalogues said of the tables and types when the
//!   stream began. The stream may lag far behind it, or may have overtaken it.
//! - A *dead letter* is an event that could not be delivered, and was stored to be sent later.
//!
//! An event may also be a logical message (`pg_logical_emit_message`) instead of a row. A mapping can
//! accept those of the SQL function `walpost.emit`, and those that the application writes itself.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Once},
};

use tracing::warn;

use super::{
    catalogue::CatalogueTable,
    column_types::{Form, Types},
    emitted::{self, Messages},
    mapping::{Mapping, OnPoison},
    shape::{Field, Shape},
    stored::KeptRow,
};
use crate::core::wal::{pgoutput::Relation, position::Lsn};

/// A table that the stream has described.
#[derive(Clone, Debug)]
pub enum Table {
    /// A configured outbox table, with the shape of the rows that follow.
    Ours(Arc<Shape>),
    /// Any other table. Its rows are skipped.
    Other,
}

/// The configured tables, and the tables that the stream has described.
#[derive(Debug)]
pub struct Relations {
    configured: Vec<ConfiguredTable>,
    /// The tables that this stream has described, by OID.
    described: BTreeMap<u32, Table>,
    /// The OID of the table that was described last, and whether it is configured.
    last_described: Option<(u32, bool)>,
    /// The user-defined types in the catalogue. They show which type a domain is based on.
    types: Types,
    /// The OIDs of the unknown types for which the catalogue was read again already.
    types_looked_up: HashSet<u32>,
    /// Turns the messages of `walpost.emit` into rows, if a mapping accepts them.
    emitted_messages: Option<Messages>,
    /// Turn the application's own messages into rows. Each mapping with `message_prefixes` has one.
    application_messages: Vec<Messages>,
    /// Many dead letters may lack the same column, and one warning is enough.
    dead_letter_warning: Once,
}

impl Relations {
    pub fn new(mappings: Vec<Arc<Mapping>>) -> Self {
        let emitted_messages = mappings.iter().find(|it| it.messages).map(Messages::new);
        let application_messages = mappings
            .iter()
            .filter(|mapping| !mapping.message_prefixes.is_empty())
            .map(Messages::own)
            .collect();
        let configured = mappings.into_iter().map(|mapping| ConfiguredTable {
            mapping,
            catalogue: CatalogueTable::default(),
        });
        Relations {
            configured: configured.collect(),
            described: BTreeMap::new(),
            last_described: None,
            types: Types::default(),
            types_looked_up: HashSet::new(),
            emitted_messages,
            application_messages,
            dead_letter_warning: Once::new(),
        }
    }

    /// Prepares for a new stream, which will describe every table again. `tables` has the catalogue's
    /// entry for each mapping, in the order of the mappings.
    pub fn restart(&mut self, tables: Vec<CatalogueTable>, types: Types) {
        for (table, catalogue) in self.configured.iter_mut().zip(tables) {
            if table.mapping.messages
                && let Some(messages) = &mut self.emitted_messages
            {
                messages.match_key_type(&catalogue, &types);
            }
            table.catalogue = catalogue;
        }
        self.types = types;
        self.described.clear();
    }

    /// Replaces the types after they were read from the catalogue again.
    pub fn set_types(&mut self, types: Types) {
        self.types = types;
    }

    /// Takes a `Relation` message, which describes the table's rows from here on. `commit` is the LSN
    /// at which the surrounding transaction commits.
    ///
    /// Returns `false` if the catalogue is out of date and must be read again: a mapped column has
    /// disappeared, or has an unknown type. That happens only once for each such change.
    #[must_use]
    pub fn learn(&mut self, relation: &Relation, commit: Lsn) -> bool {
        let Some(table) = self.find_configured(relation) else {
            self.remember(relation.id, Table::Other);
            return true;
        };
        let shape = table.shape(relation, commit, &self.types);
        // A newer catalogue may show what has become of a missing column.
        let has_lost_column = shape.error.is_some() && table.catalogue.was_read_before(commit);
        let has_new_type = self.note_unknown_types(relation, &shape);
        self.remember(relation.id, Table::Ours(Arc::new(shape)));
        !has_lost_column && !has_new_type
    }

    /// Returns the table with this OID, or `None` if the stream has not described it.
    pub fn table(&self, oid: u32) -> Option<&Table> {
        self.described.get(&oid)
    }

    /// If a table was described since the last call, returns its OID and whether it is configured.
    /// The reader of the socket can then skip the rows of other tables without buffering them.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.last_described.take()
    }

    /// Returns whether the message describes a configured table.
    pub fn is_ours(&self, relation: &Relation) -> bool {
        self.find_configured(relation).is_some()
    }

    /// Returns what turns the messages of `walpost.emit` into rows, if a mapping accepts them.
    pub fn messages(&self) -> Option<&Messages> {
        self.emitted_messages.as_ref()
    }

    /// Returns what turns transactional messages with this prefix into rows, if a mapping accepts them.
    pub fn messages_of(&self, prefix: &[u8]) -> Option<&Messages> {
        if prefix == emitted::PREFIX {
            return self.messages();
        }
        let mut candidates = self.application_messages.iter();
        candidates.find(|messages| messages.mapping().lists_prefix(prefix))
    }

    pub fn mappings(&self) -> impl Iterator<Item = &Arc<Mapping>> {
        self.configured.iter().map(|table| &table.mapping)
    }

    /// Returns the mapping of the outbox table with this name.
    pub fn mapping_of(&self, outbox: &str) -> Option<&Arc<Mapping>> {
        self.mappings().find(|mapping| mapping.table.is(outbox))
    }

    /// Returns the names of the tables in which a dead letter does not hold back the later events with
    /// the same key.
    pub fn tables_that_hold_no_keys(&self) -> Vec<Box<str>> {
        self.mappings()
            .filter(|mapping| mapping.on_poison != OnPoison::HoldKey)
            .map(|mapping| mapping.table.to_string().into())
            .collect()
    }

    /// Returns the shape of a dead letter's row, or `None` if its table `outbox` is not configured.
    pub fn shape_of_stored(&self, outbox: &str, row: &KeptRow) -> Option<Arc<Shape>> {
        let mut tables = self.configured.iter();
        let table = tables.find(|table| table.mapping.table.is(outbox))?;
        let (shape, assumed_null) = row.shape(&table.mapping, &table.catalogue, &self.types);
        if let Some(column) = assumed_null.first() {
            self.dead_letter_warning.call_once(|| {
                warn!(
                    "dead letters of table {outbox} were written without column {column}: \
                     they are published as if it were NULL"
                );
            });
        }
        Some(Arc::new(shape))
    }

    /// Finds the configured table that the message describes.
    ///
    /// The OID finds a table that had another name when the rows were written. The name finds a table
    /// that was dropped and created again since. The OID comes first, because two tables may have
    /// exchanged their names.
    fn find_configured(&self, relation: &Relation) -> Option<&ConfiguredTable> {
        let has_oid = |table: &&ConfiguredTable| table.catalogue.oid == relation.id;
        let has_name = |table: &&ConfiguredTable| {
            let configured = &table.mapping.table;
            configured.schema == relation.namespace && configured.name == relation.name
        };
        let tables = || self.configured.iter();
        tables().find(has_oid).or_else(|| tables().find(has_name))
    }

    fn remember(&mut self, oid: u32, table: Table) {
        self.last_described = Some((oid, matches!(table, Table::Ours(_))));
        self.described.insert(oid, table);
    }

    /// Notes the types that the shape depends on and the catalogue lacks. Returns whether one of them
    /// is seen for the first time. It may be newer than the catalogue, whereas a type that is still
    /// missing after another look was dropped.
    fn note_unknown_types(&mut self, relation: &Relation, shape: &Shape) -> bool {
        let mut has_new_type = false;
        for field in shape.type_dependent_fields() {
            if let Field::Column { index, form } = field
                && form == Form::Gone
            {
                let type_oid = relation.columns[index as usize].type_oid;
                has_new_type |= self.types_looked_up.insert(type_oid);
            }
        }
        has_new_type
    }
}

/// An outbox table of the configuration, with its entry in the catalogue.
#[derive(Debug)]
struct ConfiguredTable {
    mapping: Arc<Mapping>,
    catalogue: CatalogueTable,
}

impl ConfiguredTable {
    /// Returns the shape of the rows that `relation` describes in the transaction at `commit`.
    fn shape(&self, relation: &Relation, commit: Lsn, types: &Types) -> Shape {
        let catalogue = &self.catalogue;
        let mut relation = relation.clone();
        let mut added = Vec::new();
        // The mapping uses the columns' current names, but these rows may precede an `ALTER TABLE`.
        if commit <= catalogue.read_at {
            if catalogue.oid == relation.id {
                added = catalogue.reconcile(&mut relation);
            }
            for column in catalogue.choose_substitutes(&self.mapping, &relation, &mut added) {
                warn!(
                    "waiting events of table {} were written without column {column}: they are published as if it were NULL",
                    self.mapping.table
                );
            }
        }
        let declared = &catalogue.declared;
        let mut shape = Shape::with_added(&relation, added, declared, &self.mapping, types);
        shape.hides_address = shape.lacks_address();
        shape
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        record::{column_types::BYTEA, mapping::Role, tests::mapping},
        wal::pgoutput::Column,
    };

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
        let catalogue = || CatalogueTable {
            oid: 1,
            ..CatalogueTable::default()
        };
        let mut relations = Relations::new(vec![mapping]);
        relations.restart(
            vec![catalogue()],
            Types::new([(20_000, BYTEA), (20_001, 20_001)].into_iter()),
        );
        for known in [BYTEA, 25, 20_000, 20_001] {
            assert!(relations.learn(&relation(1, known), Lsn::ZERO));
        }
        assert!(
            relations.learn(&relation(2, 30_000), Lsn::ZERO),
            "the table is not configured"
        );
        assert!(!relations.learn(&relation(1, 30_000), Lsn::ZERO));
        assert!(
            relations.learn(&relation(1, 30_000), Lsn::ZERO),
            "the type was looked up already"
        );
        relations.restart(vec![catalogue()], Types::new([(30_000, BYTEA)].into_iter()));
        assert!(relations.learn(&relation(1, 30_000), Lsn::ZERO));
        let Some(Table::Ours(shape)) = relations.table(1) else {
            panic!()
        };
        assert_eq!(
            shape.role(Role::Payload).map(Field::form),
            Some(Form::Bytea)
        );
        assert!(
            !relations.learn(&relation(1, 30_001), Lsn::ZERO),
            "another type is unknown"
        );
    }
}
