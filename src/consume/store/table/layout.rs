//! The columns of the handler's table as the catalogue has them, whether they fit `consumer.columns`, and the statements
//! that follow from both.

use tokio_postgres::{Client, Row};

use super::column::Column;
use crate::{
    base::table_name::TableName,
    config::columns::ColumnSource,
    consume::{
        consumer::{TableMode, TableTarget},
        core::key::KeyKind,
        event::{
            row::WantedColumn,
            value::{Scalar, TextForm},
        },
        store::statement::statement,
    },
    postgres::client::{
        quote::{ident, table},
        script::sql_file,
    },
};

pub struct TableDefinition {
    pub columns: Vec<Column>,
    is_logged: bool,
    /// A trigger may fill columns of a new row.
    pub has_trigger: bool,
    has_own_cascade: bool,
    has_policies: bool,
}

impl TableDefinition {
    /// `None`: there is no such table. Unlike a transaction, this also looks at each partition.
    pub async fn read(client: &Client, name: &TableName) -> anyhow::Result<Option<Self>> {
        let read = statement!("table/columns", name.schema, name.name);
        let Some(mut definition) = Self::from_rows(&read.query(client).await?)? else {
            return Ok(None);
        };
        let read = statement!("table/unlogged_partition", name.schema, name.name);
        definition.is_logged &= read.query(client).await?.is_empty();
        Ok(Some(definition))
    }

    pub(super) fn from_rows(rows: &[Row]) -> Result<Option<Self>, tokio_postgres::Error> {
        let Some(first) = rows.first() else {
            return Ok(None);
        };
        Ok(Some(TableDefinition {
            columns: rows
                .iter()
                .map(Column::from_row)
                .collect::<Result<_, _>>()?,
            is_logged: first.try_get("is_logged")?,
            has_trigger: first.try_get("has_trigger")?,
            has_own_cascade: first.try_get("has_own_cascade")?,
            has_policies: first.try_get("has_policies")?,
        }))
    }
}

/// Why a table cannot take the events.
#[derive(Debug, thiserror::Error)]
#[error("{why}: {fix}")]
pub struct Misfit {
    pub why: String,
    pub fix: &'static str,
}

/// A table that fits `consumer.columns`.
pub struct TableLayout {
    /// Its quoted name.
    table: String,
    /// In the order of `consumer.columns`.
    columns: Vec<Column>,
    /// The index of the column that drops duplicates.
    unique: usize,
    /// The index of the version's column. `None`: each event is one row.
    version: Option<usize>,
    /// Of a table with versions.
    key_kind: KeyKind,
    /// The columns that need a value, and get none but from a trigger.
    left_to_trigger: Vec<String>,
    /// Deleting a row can delete those of other keys.
    pub has_own_cascade: bool,
    /// Row-level security applies to the role.
    has_policies: bool,
}

impl TableLayout {
    pub fn new(target: &TableTarget, definition: TableDefinition) -> Result<Self, Misfit> {
        let table = table(&target.name);
        let misfit = |what: &str, fix| Misfit {
            why: format!("table {table} {what}"),
            fix,
        };
        if !definition.is_logged {
            let what = "is unlogged, or has an unlogged partition, so a crash would remove rows while the consumer's position stays";
            return Err(misfit(what, "make it a logged table"));
        }
        let is_configured = |column: &Column| target.columns.contains_key(&column.name);
        let (mut columns, others): (Vec<_>, Vec<_>) =
            definition.columns.into_iter().partition(is_configured);
        columns.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        for (index, (name, sources)) in target.columns.iter().enumerate() {
            let has_unit = sources.alternatives().iter().any(|it| it.unit.is_some());
            let (what, fix) = match columns.get(index).filter(|column| column.name == *name) {
                None => ("has no column", "add it, or correct consumer.columns"),
                Some(column) if column.is_generated => {
                    ("generates column", "leave it out of consumer.columns")
                }
                Some(column) if column.cuts_long_values() => (
                    "would cut a long value in column",
                    "change its type to text",
                ),
                Some(column) if column.has_fields => (
                    "would misread a value in an interval with fields, column",
                    "change its type to interval",
                ),
                Some(column) if has_unit && column.kind.scalar != Scalar::Moment => (
                    "has no date and no timestamp in column",
                    "leave the unit out of its source in consumer.columns",
                ),
                Some(_) => continue,
            };
            return Err(misfit(&format!("{what} {}", ident(name)), fix));
        }
        let unfilled = others
            .into_iter()
            .filter(|it| it.needs_value && !it.is_generated);
        let left_to_trigger = Vec::from_iter(unfilled.map(|column| column.name));
        if let Some(name) = left_to_trigger.first().filter(|_| !definition.has_trigger) {
            let what = format!("needs a value for column {}", ident(name));
            return Err(misfit(
                &what,
                "add it to consumer.columns, or give it a default",
            ));
        }
        let find = |source: ColumnSource, fits: fn(&Column) -> bool| {
            let mut all = target.columns.values().zip(&columns);
            all.position(|(own, column)| own.is(&source) && fits(column))
        };
        let add_index = "give that column alone a primary key or a unique index, neither partial nor deferrable, and drop a deferrable one";
        let mut key_kind = KeyKind::Exact;
        let (unique, version) = match target.mode {
            TableMode::State => {
                let key = find(ColumnSource::Key, |column| column.is_unique);
                let key = key.ok_or_else(|| {
                    misfit(
                        "has no unique index on the column with source \"key\"",
                        add_index,
                    )
                })?;
                key_kind = columns[key].key_kind().ok_or_else(|| {
                    let what = format!("can take two different keys for one in column {}, so a tombstone might not stop an old event", ident(&columns[key].name));
                    misfit(&what, "give it type text with a deterministic collation, uuid or bigint")
                })?;
                let version = find(ColumnSource::Version, Column::can_hold_version);
                let what = "cannot compare versions in the column with source \"version\"";
                (
                    key,
                    Some(version.ok_or_else(|| misfit(what, "change its type to bigint"))?),
                )
            }
            TableMode::Events => {
                let what = "needs type uuid for the column with source \"id\", because other ids can repeat";
                find(ColumnSource::Id, Column::is_uuid)
                    .ok_or_else(|| misfit(what, "change its type, or use a function"))?;
                let id = find(ColumnSource::Id, |column| {
                    column.is_uuid() && column.is_unique
                });
                (
                    id.ok_or_else(|| {
                        misfit(
                            "has no unique index on the column with source \"id\"",
                            add_index,
                        )
                    })?,
                    None,
                )
            }
        };
        Ok(TableLayout {
            table,
            columns,
            unique,
            version,
            key_kind,
            left_to_trigger,
            has_own_cascade: definition.has_own_cascade,
            has_policies: definition.has_policies,
        })
    }

    /// In the order of `consumer.columns`.
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    pub fn key_kind(&self) -> KeyKind {
        self.key_kind
    }

    pub fn unique_name(&self) -> &str {
        &self.columns[self.unique].name
    }

    pub fn all_columns(&self) -> Vec<WantedColumn> {
        self.columns.iter().map(|it| it.kind).enumerate().collect()
    }

    pub fn unique_column(&self) -> WantedColumn {
        (self.unique, self.columns[self.unique].kind)
    }

    pub fn is_left_to_trigger(&self, column: &str) -> bool {
        self.left_to_trigger.iter().any(|name| name == column)
    }

    fn name(&self, index: usize) -> String {
        ident(&self.columns[index].name)
    }

    pub fn read_statement(&self) -> String {
        format!(
            sql_file!("consumer/table/read_rows"),
            table = self.table,
            unique = self.name(self.unique),
            cast = self.columns[self.unique].cast,
            collate = self.collate(),
            version = self.version_of_row(),
        )
    }

    /// Like the read statement, and says for each column whether the row has a value there.
    pub fn filled_statement(&self) -> String {
        let test = |it| format!("pg_catalog.num_nonnulls(t.{}) = 1", self.name(it));
        format!(
            sql_file!("consumer/table/filled_columns"),
            table = self.table,
            unique = self.name(self.unique),
            cast = self.columns[self.unique].cast,
            collate = self.collate(),
            version = self.version_of_row(),
            tests = Vec::from_iter((0..self.columns.len()).map(test)).join(", "),
        )
    }

    /// A comparison uses the unique index only if it has the index's collation.
    fn collate(&self) -> String {
        let collation = self.columns[self.unique].collation.as_ref();
        collation.map_or_else(String::new, |it| format!(" COLLATE {it}"))
    }

    /// `None`: the text of the unique column is not that of the key.
    pub fn scan_statement(&self) -> Option<String> {
        let kind = self.columns[self.unique].kind;
        (kind.form == TextForm::Plain && kind.scalar != Scalar::Bytes).then(|| {
            format!(
                sql_file!("consumer/table/scan_rows"),
                table = self.table,
                unique = self.name(self.unique),
                version = self.version_of_row(),
            )
        })
    }

    fn version_of_row(&self) -> String {
        (self.version).map_or("NULL".into(), |it| format!("t.{}", self.name(it)))
    }

    pub fn delete_statement(&self) -> String {
        format!(
            sql_file!("consumer/table/delete"),
            has_policies = self.has_policies,
            collate = self.collate(),
            table = self.table,
            unique = self.name(self.unique),
            cast = self.columns[self.unique].cast,
        )
    }

    pub fn write_statement(&self) -> String {
        let list = |item: &dyn Fn(usize) -> Option<String>| {
            Vec::from_iter((0..self.columns.len()).filter_map(item)).join(", ")
        };
        let action = self.version.map_or("DO NOTHING".into(), |version| {
            let assign =
                |it| (it != self.unique).then(|| format!("{0} = excluded.{0}", self.name(it)));
            let version = self.name(version);
            format!(
                "DO UPDATE SET {} WHERE t.{version} IS NULL OR t.{version} <= excluded.{version}",
                list(&assign)
            )
        });
        format!(
            sql_file!("consumer/table/write"),
            table = self.table,
            columns = list(&|it| Some(self.name(it))),
            casts = list(&|it| Some(format!("e.c{it}::{}", self.columns[it].cast))),
            arrays = list(&|it| Some(format!("pg_catalog.unnest(${}) AS c{it}", it + 1))),
            unique = self.name(self.unique),
            cast = self.columns[self.unique].cast,
            parameter = self.unique + 1,
            action = action,
        )
    }
}
