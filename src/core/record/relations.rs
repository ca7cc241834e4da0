//! Keeps the shape of each table that the stream has described.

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
    shape::Shape,
    stored::KeptRow,
};
use crate::core::wal::{pgoutput::Relation, position::Lsn};

/// Operators filter the log by this released name.
const TARGET: &str = "walpost::core::record::relation";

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
    today: CatalogueTable,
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
                    today: CatalogueTable::default(),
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
    pub fn restart(&mut self, tables: Vec<CatalogueTable>, types: Types) {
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
    pub fn set_types(&mut self, types: Types) {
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
                        target: TARGET,
                                                    "waiting events of table {} were written without column {column}: they are published as if it were NULL",
                                                    mapping.table
                                                );
                    }
                }
                let mut shape =
                    Shape::with(&complete, added, &today.declared, mapping, &self.types);
                shape.hides_address = shape.lacks_address();
                settled = shape.error.is_none() || !today.is_older_than(commit);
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
target: TARGET,
                    "dead letters of table {outbox} were written without column {column}: \
                     they are published as if it were NULL"
                );
            });
        }
        Some(Arc::new(shape))
    }

    /// Tables whose dead letters hold no keys.
    pub fn tables_that_hold_no_keys(&self) -> Vec<Box<str>> {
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
        let today = || CatalogueTable {
            oid: 1,
            ..CatalogueTable::default()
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
