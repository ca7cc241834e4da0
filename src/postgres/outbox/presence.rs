//! Compares the rows of a slot with those of their table, one by one.

use std::{collections::HashMap, mem::take, ops::ControlFlow};

use anyhow::ensure;
use openssl::sha::Sha256;
use tokio_postgres::{Client, types::Type};

use super::{
    read::{Direction, Patience, RangeEnd, ReadError, Scope, TableAccess, Walk},
    reader::Reader,
    table::UNIQUE,
};
use crate::{
    base::table_name::TableName,
    core::{
        record::{
            mapping::{Mapping, Role},
            path::column_of,
        },
        wal::pgoutput::{Tuple, Value},
    },
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::explain,
            predicate::Predicate,
            quote::{ident, literal, table},
        },
        slot::condition,
    },
};

/// Bounds the statement that looks up one range. Only a range of a table without an index can be this long.
const MOST_SOUGHT: u64 = 200_000;

/// A hash of the values that tell a row from all others.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct RowDigest(u64);

impl RowDigest {
    fn of<'a>(values: impl IntoIterator<Item = Value<'a>>) -> RowDigest {
        let mut hash = Sha256::new();
        for value in values {
            if let Value::Text(text) = value {
                hash.update(&text.len().to_le_bytes());
                hash.update(text);
            } else {
                hash.update(&usize::MAX.to_le_bytes());
            }
        }
        let first = *hash.finish().first_chunk().expect("32 bytes");
        RowDigest(u64::from_le_bytes(first))
    }
}

/// Rows by their digests. Equal rows count separately.
#[derive(Clone, Default)]
pub struct RowSet {
    counts: HashMap<RowDigest, u32>,
    rows: u64,
}

impl RowSet {
    pub fn rows(&self) -> u64 {
        self.rows
    }

    pub fn insert(&mut self, row: RowDigest) {
        *self.counts.entry(row).or_default() += 1;
        self.rows += 1;
    }

    /// Removes the rows that both sets have, from both.
    pub fn cancel_out(&mut self, other: &mut RowSet) {
        for (row, count) in &mut self.counts {
            if let Some(others) = other.counts.get_mut(row) {
                let common = (*count).min(*others);
                *count -= common;
                *others -= common;
                self.rows -= u64::from(common);
                other.rows -= u64::from(common);
            }
        }
    }

    pub fn remove(&mut self, row: RowDigest) {
        if let Some(count @ 1..) = self.counts.get_mut(&row) {
            *count -= 1;
            self.rows -= 1;
        }
    }
}

/// The result for the rows that were sought. Those that cannot be identified count in neither field.
#[derive(Clone, Copy)]
pub struct Presence {
    pub found: u64,
    pub missing: u64,
}

/// Looks up rows of the stream in their table.
#[derive(Clone)]
pub struct RowLookup {
    table: TableName,
    oid: u32,
    /// What follows `FROM`.
    source: String,
    /// The columns that identify a row.
    columns: Vec<String>,
    /// The first of them is a key, an id or `order_by`. Otherwise a search reads the whole table.
    is_searchable: bool,
    sought: RowSet,
    /// The first column's values, as SQL literals.
    values: Vec<String>,
    seeks_null: bool,
}

impl RowLookup {
    /// `is_replaced`: the slot also has rows of a former table, whose ids this one may have given to
    /// other events. `None`: the table was dropped.
    pub async fn find(
        client: &Client,
        oid: u32,
        mapping: Option<&Mapping>,
        is_replaced: bool,
    ) -> anyhow::Result<Option<RowLookup>> {
        let columns = "SELECT a.attname::text FROM pg_catalog.pg_attribute a
            WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''";
        let text = format!(
            "SELECT n.nspname::text AS schema, c.relname::text AS name, c.relkind = 'r' AS is_plain,
               array({columns} ORDER BY a.attnum) AS columns, array({columns} AND a.attnotnull AND {UNIQUE} ORDER BY a.attnum) AS keys
             FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $1"
        );
        let rows = client.query_typed(&text, &[(&oid, Type::OID)]).await;
        let Some(row) = rows.map_err(explain)?.pop() else {
            return Ok(None);
        };
        let name = TableName {
            schema: row.try_get("schema")?,
            name: row.try_get("name")?,
        };
        let is_plain: bool = row.try_get("is_plain")?;
        let columns: Vec<&str> = row.try_get("columns")?;
        let keys: Vec<&str> = row.try_get("keys")?;
        let (columns, is_searchable) = identifying(&columns, &keys, mapping, is_replaced);
        Ok(Some(RowLookup {
            source: format!("{}{}", if is_plain { "ONLY " } else { "" }, table(&name)),
            table: name,
            oid,
            columns,
            is_searchable,
            sought: RowSet::default(),
            values: Vec::new(),
            seeks_null: false,
        }))
    }

    /// Returns the table's present name.
    pub fn table(&self) -> &TableName {
        &self.table
    }

    /// `index` finds a column in the tuple. `None`: the row lacks one that identifies it.
    pub fn digest(
        &self,
        tuple: Tuple<'_>,
        index: impl Fn(&str) -> Option<usize>,
    ) -> Option<RowDigest> {
        let values = self
            .columns
            .iter()
            .map(|name| tuple.values().nth(index(name)?));
        let is_whole = !self.columns.is_empty() && values.clone().all(|value| value.is_some());
        is_whole.then(|| RowDigest::of(values.flatten()))
    }

    /// Adds a row to those that are sought, if it can be identified.
    pub fn seek(&mut self, tuple: Tuple<'_>, index: impl Fn(&str) -> Option<usize>) {
        let Some(row) = self.digest(tuple, &index) else {
            return;
        };
        match index(&self.columns[0]).and_then(|index| tuple.values().nth(index)) {
            _ if !self.is_searchable => {}
            Some(Value::Text(text)) => match str::from_utf8(text) {
                Ok(text) => self.values.push(literal(text)),
                Err(_) => return,
            },
            _ => self.seeks_null = true,
        }
        self.sought.insert(row);
    }

    /// Looks up the rows that were added since the last call, among those that meet `filter`.
    pub async fn look_up(
        &mut self,
        client: &Client,
        info: &ConnInfo,
        filter: Option<&str>,
    ) -> anyhow::Result<Presence> {
        let sought = self.sought.rows();
        let missing = self.find_missing(client, info, filter).await?.rows();
        Ok(Presence {
            found: sought - missing,
            missing,
        })
    }

    /// Like [`RowLookup::look_up`], and returns the rows that the table lacks.
    async fn find_missing(
        &mut self,
        client: &Client,
        info: &ConnInfo,
        filter: Option<&str>,
    ) -> anyhow::Result<RowSet> {
        let mut left = take(&mut self.sought);
        if left.rows() > 0 {
            let searched = self.take_condition();
            let select = format!(
                "SELECT {} FROM {} WHERE {}",
                self.select_list(),
                self.source,
                condition::and(&searched, filter)
            );
            let access = TableAccess {
                client,
                info,
                table: &self.table,
                described_oid: Some(self.oid),
            };
            left = without_present(access, &select, &left).await?;
        }
        Ok(left)
    }

    /// Reads the next range of a walk through another table with the same columns. Returns its rows that this table lacks.
    pub(super) async fn find_missing_of(
        &mut self,
        walk: &mut Walk<'_>,
        client: &Client,
        info: &ConnInfo,
    ) -> anyhow::Result<RowSet> {
        let select_list = self.select_list();
        let columns = self.columns.clone();
        let seek = |tuple: Vec<u8>| {
            self.seek(Tuple::from_bytes(&tuple), |name| {
                columns.iter().position(|it| it == name)
            });
            ensure!(
                self.sought.rows() <= MOST_SOUGHT,
                "it has too many rows, and no index on `order_by`"
            );
            Ok(())
        };
        if walk.copy(&select_list, "", seek).await? == Some(RangeEnd::GaveWay) {
            self.sought = RowSet::default();
            self.values.clear();
        }
        self.find_missing(client, info, None).await
    }

    /// Returns the condition that selects at least the sought rows, as SQL.
    fn take_condition(&mut self) -> String {
        if !self.is_searchable {
            return "true".into();
        }
        let column = ident(&self.columns[0]);
        let nulls = format!("{column} IS NULL AND {}", take(&mut self.seeks_null));
        self.values.push("NULL".into());
        let values = take(&mut self.values).join(", ");
        format!("({column} IN ({values}) OR {nulls})")
    }

    /// Reads all events that meet `wanted`, in short transactions. `first` is the lowest value of `order_by` that any of them has.
    /// More than `most` are an error.
    pub async fn read_all(
        &self,
        reader: &Reader,
        wanted: &Predicate,
        first: Option<&str>,
        most: u64,
    ) -> anyhow::Result<RowSet> {
        let scope = Scope {
            values: first.map_or(Predicate::None, |first| {
                reader.order_by().compared(">=", first)
            }),
            ..Scope::all(reader.table().events_among(wanted.clone()))
        };
        let mut walk = Walk::new(reader, scope, Direction::Up);
        let mut all = RowSet::default();
        while !walk.is_done() {
            let mut range = Vec::new();
            let keep = |tuple: Vec<u8>| {
                range.push(RowDigest::of(Tuple::from_bytes(&tuple).values()));
                ensure!(
                    all.rows() + range.len() as u64 <= most,
                    "the gap has too many rows"
                );
                Ok(())
            };
            if walk.copy(&self.select_list(), "", keep).await? == Some(RangeEnd::Complete) {
                range.into_iter().for_each(|row| all.insert(row));
            }
        }
        Ok(all)
    }

    fn select_list(&self) -> String {
        Vec::from_iter(self.columns.iter().map(|name| ident(name))).join(", ")
    }
}

/// Returns the `sought` rows that `select` does not find.
async fn without_present(
    access: TableAccess<'_>,
    select: &str,
    sought: &RowSet,
) -> anyhow::Result<RowSet> {
    let mut patience = Patience::doubling();
    loop {
        let mut left = sought.clone();
        let remove = |tuple: Vec<u8>| {
            left.remove(RowDigest::of(Tuple::from_bytes(&tuple).values()));
            Ok(ControlFlow::Continue(()))
        };
        match access
            .begin("", &patience)
            .await?
            .copy(select, remove)
            .await
        {
            Ok(_) => return Ok(left),
            Err(ReadError::GaveWay(_)) if patience.try_again(access.table) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Chooses as few `columns` as identify a row, because any other may have been updated or retyped.
/// `keys`: those with a unique index. Also returns whether a search can use the first one.
fn identifying(
    columns: &[&str],
    keys: &[&str],
    mapping: Option<&Mapping>,
    is_replaced: bool,
) -> (Vec<String>, bool) {
    let exists = |name: &&str| columns.contains(name);
    let is_key = |name: &&str| keys.contains(name);
    let id = mapping.and_then(|it| it.column(Role::EventId).filter(exists));
    let order_by = mapping.map(|it| it.order_by.as_str()).filter(exists);
    let key = id.filter(is_key).or(order_by.filter(is_key));
    // A publication's column list may lack a key that is not mapped.
    let key = key.or(keys.first().copied().filter(|_| id.and(order_by).is_none()));
    let mut chosen = Vec::from_iter(key.or(order_by).into_iter().chain(id));
    let is_searchable = !chosen.is_empty();
    if is_replaced || key.or(id).is_none() {
        chosen.extend(columns.iter().copied().filter(|name| {
            let reads_it = |mapped| column_of(mapped, |it| columns.contains(&it)) == *name;
            mapping.is_none_or(|mapping| mapping.all_columns().any(reads_it))
        }));
    }
    chosen.dedup();
    (chosen.into_iter().map(Into::into).collect(), is_searchable)
}
