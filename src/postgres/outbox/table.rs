//! An outbox table as the catalogue describes it, and the SQL fragments that queries of its rows
//! are built from.

use std::sync::Arc;

use jiff::Timestamp;
use tokio_postgres::{Client, Row, error::SqlState, types::Type};

use super::columns;
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    core::{
        record::{
            column_types::{FIRST_OF_USERS, Types},
            mapping::Mapping,
            path::Path,
            shape::Shape,
        },
        wal::pgoutput::{Column, Relation},
    },
    postgres::client::{
        error::explain,
        predicate::{Predicate, predicate},
        quote::{self, ident, literal},
    },
    stop,
};

/// Before the name of a column's collation, where equal texts may differ.
pub const COLLATE: &str = " COLLATE ";

/// As SQL: column `a` is an identity, or its default comes from a sequence.
///
/// `pg_get_expr` locks the default's table. In an EXISTS, the server may call it for all defaults of the database.
pub const RISES: &str =
    "(a.attidentity <> '' OR (SELECT pg_catalog.pg_get_expr(d.adbin, d.adrelid) LIKE 'nextval(%'
    FROM pg_catalog.pg_attrdef d WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum) IS TRUE)";

/// As SQL: an index lets no two rows of table `c` share a value of column `a`.
pub const UNIQUE: &str = "EXISTS (SELECT FROM pg_catalog.pg_index i
    WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indnkeyatts = 1 AND i.indkey[0] = a.attnum AND i.indpred IS NULL)";

/// As SQL: an index of table `c` gives its rows in the order of column `a`. One for hashes or patterns doesn't, nor does
/// one that sorts NULL below the values.
const ORDERED: &str = "EXISTS (SELECT FROM pg_catalog.pg_index i
      JOIN pg_catalog.pg_opclass o ON o.oid = i.indclass[0] JOIN pg_catalog.pg_am m ON m.oid = o.opcmethod
    WHERE i.indrelid = c.oid AND i.indkey[0] = a.attnum AND i.indisvalid AND i.indpred IS NULL
      AND m.amname = 'btree' AND o.opcdefault AND i.indcollation[0] = a.attcollation AND i.indoption[0] IN (0, 3))";

/// The OIDs of the types that hold a time.
const TIMESTAMPTZ: u32 = 1184;
const TIMESTAMP: u32 = 1114;
pub(super) const DATE: u32 = 1082;

/// The system columns that give a row's physical location.
const LOCATION: [&str; 2] = ["tableoid", "ctid"];

pub struct OutboxTable {
    pub name: TableName,
    /// `None`: no table has this name.
    pub oid: Option<u32>,
    /// Maps a tuple of the [`OutboxTable::select_list`] as if it came from the stream.
    pub shape: Arc<Shape>,
    /// The type of each column of the shape, as `format_type` writes it.
    pub types: Vec<String>,
    /// The same, with each domain replaced by its base type.
    pub base_types: Vec<String>,
    pub order_by: OrderColumn,
    /// The column that holds the event's time.
    pub time_column: Option<String>,
    columns: Vec<Column>,
    /// Only those of the table's columns: a database has two types for each of its tables.
    known_types: Types,
    /// It is not partitioned. Queries then leave out the tables that inherit from it, which are
    /// configured themselves or refused.
    is_plain: bool,
}

/// The column that key `order_by` names.
pub struct OrderColumn {
    pub name: String,
    pub order: Order,
    /// The OID of its type, or of its domain's base type.
    pub type_oid: u32,
    /// It has a unique index, or takes its values from a sequence.
    pub is_unique: bool,
    pub is_nullable: bool,
    /// The columns that order rows with equal values, as SQL: the primary key, or else the row's
    /// physical location. Empty if no two rows can be equal.
    pub tie_breakers: Vec<String>,
    /// The only tie-breaker as SQL, if no sequence fills it. Its values may be random.
    pub unsequenced_key: Option<String>,
}

/// How well the rows can be sorted by `order_by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The table has no such column, or none is configured.
    None,
    /// The column exists, and sorting by it reads the whole table.
    There,
    /// A B-tree index begins with the column.
    Indexed,
}

impl OutboxTable {
    /// Reads the catalogue. This waits while the table is locked exclusively.
    pub async fn describe(client: &Client, mapping: &Arc<Mapping>) -> anyhow::Result<OutboxTable> {
        let attributes = attributes(client, mapping).await?;
        let types = attributes
            .iter()
            .map(|one| (one.column.type_oid, one.base_type_oid));
        let known_types = Types::new(types.filter(|(oid, _)| *oid >= FIRST_OF_USERS));
        let declared = columns::declared(client, mapping).await?;
        let read = || attributes.iter().filter(|attribute| attribute.is_read);
        let relation = Relation {
            id: 0,
            namespace: mapping.table.schema.clone(),
            name: mapping.table.name.clone(),
            columns: read().map(|attribute| attribute.column.clone()).collect(),
        };
        Ok(OutboxTable {
            name: mapping.table.clone(),
            oid: attributes.first().map(|attribute| attribute.table_oid),
            shape: Arc::new(Shape::with_declared(
                &relation,
                &declared,
                mapping,
                &known_types,
            )),
            types: read()
                .map(|attribute| attribute.type_name.clone())
                .collect(),
            base_types: read()
                .map(|attribute| attribute.base_type_name.clone())
                .collect(),
            order_by: OrderColumn::find(&mapping.order_by, &attributes, &known_types),
            time_column: mapping.time_column().map(str::to_owned),
            columns: relation.columns,
            known_types,
            is_plain: attributes
                .iter()
                .any(|attribute| attribute.is_of_plain_table),
        })
    }

    /// Returns the OID of a mapped column's type, or of its domain's base type.
    pub fn base_type(&self, column: &str) -> Option<u32> {
        let found = self.columns.iter().find(|found| found.name == column)?;
        Some(self.known_types.base(found.type_oid))
    }

    pub fn is_partitioned(&self) -> bool {
        !self.is_plain
    }

    /// Returns the qualified name, as SQL.
    pub fn quoted(&self) -> String {
        quote::table(&self.name)
    }

    /// Returns what follows `FROM` in a query of the rows.
    pub fn source(&self) -> String {
        let only = if self.is_plain { "ONLY " } else { "" };
        format!("{only}{}", self.quoted())
    }

    /// Returns the columns of the shape, as SQL.
    pub fn select_list(&self) -> String {
        let columns: Vec<_> = self.columns.iter().map(|c| ident(&c.name)).collect();
        columns.join(", ")
    }

    /// Returns a mapped column or path as SQL. `row` qualifies the column, as `"o."` does.
    pub fn value(&self, row: &str, name: &str) -> String {
        quote::value(row, name, |column| self.base_type(column))
    }

    /// Selects the rows that are events of this shard. The query must not give the table an alias, because key
    /// `where` may qualify columns by the table's name.
    pub fn events(&self) -> Predicate {
        Predicate::optional(self.shape.mapping.condition.as_deref())
    }

    /// Narrows `rows` to the [`OutboxTable::events`].
    pub fn events_among(&self, rows: Predicate) -> Predicate {
        rows.and(self.events())
    }

    /// Returns a mapped column as a `timestamptz` in SQL, or the reason why it holds no time.
    pub fn time(&self, column: &str) -> Result<String, String> {
        let name = ident(column);
        // Without a time zone it is read as UTC, as in records.
        match self.base_type(column) {
            Some(TIMESTAMPTZ) => Ok(name),
            Some(TIMESTAMP) => Ok(format!("({name} AT TIME ZONE 'UTC')")),
            Some(DATE) => Ok(format!("({name}::timestamp AT TIME ZONE 'UTC')")),
            _ => Err(format!("column {name} has no date or timestamp type")),
        }
    }

    /// Returns `at` in SQL, in the form that an index on this time column can compare with.
    pub fn time_for(&self, column: &str, at: Timestamp) -> String {
        match self.base_type(column) {
            Some(TIMESTAMPTZ) => time_literal(at),
            _ => format!("({} AT TIME ZONE 'UTC')", time_literal(at)),
        }
    }

    /// Selects the rows whose time is `at` or later.
    pub fn since_time(&self, at: Timestamp) -> Result<Predicate, Stop> {
        let column = self.time_column.as_deref();
        let time = column.ok_or_else(|| "no column has role occurred_at".to_owned());
        match time.and_then(|column| self.time(column)) {
            Ok(time) => Ok(predicate!("{time} >= {}", time_literal(at))),
            Err(why) => Err(stop!(
                Exit::Usage,
                "the times of the rows of {} are not known: {why}",
                self.quoted()
            )),
        }
    }
}

impl OrderColumn {
    fn find(name: &str, attributes: &[Attribute], types: &Types) -> OrderColumn {
        let found = attributes.iter().find(|one| one.column.name == name);
        let is_nullable = found.is_none_or(|found| found.is_nullable);
        let has_unique_index = found.is_some_and(|found| found.has_unique_index);
        let others = attributes.iter().filter(|one| one.column.name != name);
        let primary_key = Vec::from_iter(others.filter(|one| one.is_in_primary_key));
        let mut tie_breakers =
            Vec::from_iter(primary_key.iter().map(|one| ident(&one.column.name)));
        if has_unique_index && !is_nullable {
            tie_breakers.clear();
        } else if tie_breakers.is_empty() {
            tie_breakers.extend(LOCATION.map(str::to_owned));
        }
        OrderColumn {
            name: name.to_owned(),
            order: match found {
                None => Order::None,
                Some(found) if found.has_ordered_index => Order::Indexed,
                Some(_) => Order::There,
            },
            type_oid: types.base(found.map_or(0, |found| found.column.type_oid)),
            is_unique: has_unique_index || found.is_some_and(|found| found.has_sequence),
            is_nullable,
            unsequenced_key: match primary_key.as_slice() {
                [key] if !key.has_sequence => tie_breakers.first().cloned(),
                _ => None,
            },
            tie_breakers,
        }
    }

    /// Returns its name, as SQL.
    pub fn quoted(&self) -> String {
        ident(&self.name)
    }

    /// Selects the rows that have no value in this column.
    pub fn nulls(&self) -> Predicate {
        predicate!("{} IS NULL", self.quoted())
    }

    /// Selects the rows whose value compares with `value` by an `operator` such as `<=`.
    pub fn compared(&self, operator: &str, value: &str) -> Predicate {
        predicate!("{} {operator} {}", self.quoted(), literal(value))
    }

    /// Whether the table has no primary key to sort equal values by.
    pub fn breaks_ties_by_location(&self) -> bool {
        self.tie_breakers == LOCATION
    }

    /// Returns the columns that sort the rows completely, as SQL.
    pub fn sort_key(&self) -> String {
        let columns = [self.quoted()].into_iter();
        let columns: Vec<_> = columns.chain(self.tie_breakers.iter().cloned()).collect();
        columns.join(", ")
    }
}

/// One column of the table, mapped or not.
struct Attribute {
    column: Column,
    /// The mapping or `order_by` names it.
    is_read: bool,
    type_name: String,
    base_type_name: String,
    base_type_oid: u32,
    has_ordered_index: bool,
    has_unique_index: bool,
    has_sequence: bool,
    is_nullable: bool,
    is_in_primary_key: bool,
    is_of_plain_table: bool,
    table_oid: u32,
}

impl Attribute {
    fn parse(row: &Row) -> anyhow::Result<Attribute> {
        Ok(Attribute {
            column: Column {
                name: row.try_get(0)?,
                type_oid: row.try_get::<_, i64>(1)?.try_into()?,
            },
            is_read: row.try_get(2)?,
            type_name: row.try_get(3)?,
            has_ordered_index: row.try_get(4)?,
            is_of_plain_table: row.try_get(5)?,
            has_unique_index: row.try_get(6)?,
            has_sequence: row.try_get(7)?,
            is_nullable: row.try_get(8)?,
            is_in_primary_key: row.try_get(9)?,
            base_type_name: row.try_get(10)?,
            base_type_oid: row.try_get(11)?,
            table_oid: row.try_get("table_oid")?,
        })
    }
}

async fn attributes(client: &Client, mapping: &Mapping) -> anyhow::Result<Vec<Attribute>> {
    let paths = mapping.all_columns().filter_map(Path::parse);
    let wanted = mapping.all_columns().chain(paths.map(|path| path.column));
    let wanted: Vec<&str> = wanted.chain([mapping.order_by.as_str()]).collect();
    let text = format!("SELECT a.attname::text, a.atttypid::bigint, a.attname = ANY ($3),
          pg_catalog.format_type(a.atttypid, a.atttypmod) || coalesce((SELECT '{COLLATE}' || collname FROM pg_catalog.pg_collation o
            WHERE o.oid = a.attcollation AND NOT collisdeterministic), ''),
          {ORDERED},
          c.relkind = 'r',
          {UNIQUE},
          {RISES}, NOT a.attnotnull,
          EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisprimary AND a.attnum = ANY (i.indkey::int2[])),
          pg_catalog.format_type(b.oid, NULL), b.oid, c.oid AS table_oid
        FROM pg_catalog.pg_attribute a
          JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
          CROSS JOIN LATERAL (WITH RECURSIVE chain (oid, depth) AS (
              SELECT a.atttypid, 0
              UNION ALL SELECT (SELECT t.typbasetype FROM pg_catalog.pg_type t WHERE t.oid = chain.oid AND t.typtype = 'd'), depth + 1
              FROM chain WHERE chain.oid >= {FIRST_OF_USERS})
            SELECT oid FROM chain WHERE oid IS NOT NULL ORDER BY depth DESC LIMIT 1) b
        WHERE n.nspname = $1 AND c.relname = $2 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum");
    let TableName { schema, name } = &mapping.table;
    let rows = client
        .query_typed(
            &text,
            &[
                (schema, Type::TEXT),
                (name, Type::TEXT),
                (&wanted, Type::TEXT_ARRAY),
            ],
        )
        .await
        .map_err(|error| match error.code() {
            Some(&SqlState::LOCK_NOT_AVAILABLE) => stop!(
                Exit::Grace,
                "cannot look at table {}: another session holds it for longer than --timeout",
                quote::table(&mapping.table)
            )
            .into(),
            _ => explain(error),
        })?;
    rows.iter().map(Attribute::parse).collect()
}

/// The users' types, each with the type that it is a domain over, domains over domains included; all
/// others with themselves.
pub fn types() -> String {
    format!(
        "WITH RECURSIVE base (oid, under) AS (
           SELECT t.oid, t.oid FROM pg_catalog.pg_type t WHERE t.oid >= {FIRST_OF_USERS}
           UNION ALL SELECT b.oid, t.typbasetype FROM base b JOIN pg_catalog.pg_type t ON t.oid = b.under WHERE t.typtype = 'd')
         SELECT b.oid, b.under FROM base b JOIN pg_catalog.pg_type t ON t.oid = b.under WHERE t.typtype <> 'd'"
    )
}

pub async fn known_types(client: &Client) -> anyhow::Result<Types> {
    let mut users: Vec<(u32, u32)> = Vec::new();
    for row in client.query_typed(&types(), &[]).await.map_err(explain)? {
        users.push((row.try_get(0)?, row.try_get(1)?));
    }
    Ok(Types::new(users.into_iter()))
}

pub(super) fn time_literal(at: Timestamp) -> String {
    format!("{}::timestamptz", literal(&at.to_string()))
}
