//! What a transaction of handler `table` reads before it writes, in one round trip.
//!
//! It locks the table first, and then reads its columns. So no cast is that of an earlier definition, and a table that is
//! missing, locked or no longer fits fails the transaction, and not an event.
//!
//! The table drops repeats by itself. Only the invalid records that lack what it compares enter the inbox.

pub mod column;
pub mod layout;
pub mod lookup;

use std::{borrow::Cow, collections::HashMap};

use anyhow::{Context as _, anyhow};
use futures_util::future::{join, join4};
use tokio_postgres::{Client, Row, error::SqlState};

use self::layout::{TableDefinition, TableLayout};
use super::{
    client::{PipelinedClient, StoreError},
    inbox,
    statement::statement,
    tombstones,
};
use crate::{
    consume::{
        consumer::{Consumer, TableMode, TableTarget, Target},
        core::{
            ConsumerRecord, InboxFacts,
            identity::{may_equal, name_with_version},
            table::key,
            tombstone::Tombstone,
        },
    },
    postgres::client::{quote::table, script::sql_file},
};

/// What a transaction may do to a table with versions. `table/lock_keys.sql` explains why that matters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TableAccess {
    Write,
    Delete,
}

/// What successful calls leave for the commit.
#[derive(Default)]
pub struct TableResults {
    /// The keys of written rows and raised tombstones, with their versions, if they may have dead letters.
    pub written: Vec<(Vec<u8>, i64)>,
    /// For each NULL whose member or header the event lacked, the index of its column.
    pub missing: Vec<usize>,
}

pub struct OpenTable {
    layout: TableLayout,
    has_letters: bool,
    /// An open dead letter holds no key, so a higher version may resolve it.
    has_failed_keys: bool,
    /// The highest tombstone among the failed dead letters of some keys, including those of this transaction.
    failed_tombstones: HashMap<Vec<u8>, Option<Tombstone>>,
    /// The claim has read those for all records of the transaction.
    has_claimed: bool,
    results: TableResults,
    has_tombstones: bool,
    /// The one scope that a table with versions takes. `None`: no event has had one yet.
    scope: Option<String>,
}

impl OpenTable {
    pub(super) async fn open(
        client: &PipelinedClient,
        target: &TableTarget,
        access: TableAccess,
    ) -> Result<Self, StoreError> {
        let name = &client.consumer().name;
        let read_columns = statement!("table/columns", target.name.schema, target.name.name);
        let read_letters = statement!("table/has_letters", name);
        client.flush().await?;
        // The server runs them in this order, so each read sees what the holders of the locks have committed.
        let (locked, state, columns, letters) = join4(
            lock(client, target),
            read_state(client, target.mode, access),
            client.query(read_columns),
            client.query(read_letters),
        )
        .await;
        locked?;
        let state = state?;
        let definition =
            TableDefinition::from_rows(&columns?)?.ok_or_else(|| StoreError(missing(target)))?;
        let letters = letters?.pop();
        let mut open = OpenTable {
            layout: TableLayout::new(target, definition).map_err(|it| StoreError(it.into()))?,
            has_letters: letters.is_some(),
            has_failed_keys: letters.map_or(Ok(false), |it| it.try_get("has_failed_keys"))?,
            failed_tombstones: HashMap::new(),
            has_claimed: false,
            results: TableResults::default(),
            has_tombstones: false,
            scope: None,
        };
        if let Some(state) = state {
            open.has_tombstones = state.try_get("has_tombstones")?;
            open.scope = state.try_get("scope")?;
        }
        Ok(open)
    }

    pub fn layout(&self) -> &TableLayout {
        &self.layout
    }

    /// Whether the version of any tombstone was kept when the transaction began.
    pub fn had_tombstones(&self) -> bool {
        self.has_tombstones
    }

    pub fn has_failed_keys(&self) -> bool {
        self.has_failed_keys
    }

    pub fn failed_tombstone(&self, record: &ConsumerRecord) -> Option<Tombstone> {
        *self.failed_tombstones.get(key(record))?
    }

    /// Notes that the call for this record alone has failed.
    pub fn add_failure(&mut self, record: &ConsumerRecord) {
        let is_of_table = may_equal(record.scope.as_deref(), self.scope.as_deref());
        let Some(version) = record.row_version().filter(|_| is_of_table) else {
            return;
        };
        self.has_failed_keys = true;
        if record.is_tombstone() {
            let last = self.failed_tombstones.entry(key(record).into());
            Tombstone::of(record, version).raise(last.or_default());
        }
    }

    /// Returns those keys of the records that have a failed dead letter, each with the highest tombstone among those.
    async fn read_failed(
        &self,
        client: &PipelinedClient,
        records: &[&ConsumerRecord],
    ) -> Result<Vec<(Vec<u8>, Option<Tombstone>)>, StoreError> {
        if !self.has_failed_keys {
            return Ok(Vec::new());
        }
        let mut keys = Vec::from_iter(records.iter().map(|it| key(it)));
        keys.sort_unstable();
        keys.dedup();
        let read = statement!(
            "table/failed_keys",
            client.consumer().name,
            keys,
            self.scope
        );
        let of_row = |row: &Row| {
            let key = keys[row.try_get::<_, i64>("number")? as usize - 1];
            Ok((key.into(), tombstones::from_row(row)?))
        };
        client.query(read).await?.iter().map(of_row).collect()
    }

    /// A retry of dead letters has no claim, so each of its calls reads the failed tombstones of its keys.
    pub(super) async fn read_failed_for_retry(
        &mut self,
        client: &PipelinedClient,
        records: &[&ConsumerRecord],
    ) -> Result<(), StoreError> {
        if !self.has_claimed {
            for (key, tombstone) in self.read_failed(client, records).await? {
                if let Some(tombstone) = tombstone {
                    tombstone.raise(self.failed_tombstones.entry(key).or_default());
                }
            }
        }
        Ok(())
    }

    pub fn add_results(&mut self, results: TableResults) {
        self.results.written.extend(results.written);
        self.results.missing.extend(results.missing);
    }

    /// Resolves the dead letters below the written versions. Returns whether there may be any.
    pub(super) fn supersede(
        &self,
        client: &PipelinedClient,
        has_new_letters: bool,
    ) -> Result<bool, StoreError> {
        let written = &self.results.written;
        if written.is_empty() || !(self.has_failed_keys || has_new_letters) {
            return Ok(false);
        }
        let (keys, versions): (Vec<_>, Vec<i64>) =
            written.iter().map(|(key, version)| (key, version)).unzip();
        let name = &client.consumer().name;
        client.defer(statement!(
            "table/supersede",
            name,
            keys,
            self.scope,
            versions
        ))?;
        Ok(true)
    }

    /// Counts the missing members of a transaction that has committed.
    pub(super) fn count_missing(mut self, consumer: &Consumer) {
        self.results.missing.sort_unstable();
        for same in self.results.missing.chunk_by(|a, b| a == b) {
            let column = &self.layout.columns()[same[0]].name;
            consumer.calls.count_missing(column, same.len() as u64);
        }
    }

    pub fn scope(&self) -> Option<&str> {
        self.scope.as_deref()
    }

    /// Records the first scope of these records as the table's, unless it has one.
    pub(super) async fn choose_scope(
        &mut self,
        client: &PipelinedClient,
        records: &[&ConsumerRecord],
    ) -> Result<(), StoreError> {
        if self.scope.is_none()
            && let Some(first) = records.iter().find_map(|it| it.scope.as_deref())
        {
            let record = statement!("table/record_scope", client.consumer().name, first);
            let row = client.query(record).await?.pop();
            self.scope = row
                .context("no answer")
                .map_err(StoreError)?
                .try_get("scope")?;
        }
        Ok(())
    }

    /// Adds the facts about records that stay out of the inbox: their held and failed keys, and which of them repeat the event of
    /// a dead letter. Even that of an ignored one must not be written.
    pub(super) async fn add_facts(
        &mut self,
        client: &PipelinedClient,
        partition: i32,
        records: &[&ConsumerRecord],
        facts: &mut InboxFacts,
    ) -> Result<(), StoreError> {
        self.has_claimed = true;
        // A few large batches can outgrow the plans.
        client.count_events(records.len());
        if !self.has_letters || records.is_empty() {
            return Ok(());
        }
        let names = records.iter().map(|it| {
            name_with_version(it).map_or(Cow::Borrowed(it.event_id.as_str()), Cow::Owned)
        });
        let names = Vec::from_iter(names);
        let names = Vec::from_iter(names.iter().map(|name| &**name));
        // What the inbox has forgotten does not matter to these records.
        let kept_until = i64::MAX;
        let found = inbox::read_facts(client, partition, records, &names, kept_until);
        let (found, failed) = join(found, self.read_failed(client, records)).await;
        let found = found?;
        for (key, tombstone) in failed? {
            facts.failed.insert(key.clone());
            self.failed_tombstones.insert(key, tombstone);
        }
        let repeats = records
            .iter()
            .zip(names)
            .filter(|(_, name)| found.with_letter.contains(*name));
        facts
            .duplicates
            .extend(repeats.map(|(record, _)| record.offset));
        for (key, scopes) in found.held {
            facts.held.entry(key).or_default().extend(scopes);
        }
        Ok(())
    }
}

pub fn missing(target: &TableTarget) -> anyhow::Error {
    anyhow!(
        "there is no table {}: create it, or change consumer.table",
        table(&target.name)
    )
}

async fn lock(client: &PipelinedClient, target: &TableTarget) -> Result<(), StoreError> {
    let table = table(&target.name);
    let text = format!(sql_file!("consumer/table/lock"), table = table);
    let slow_statements = 1;
    let locked = client.with_deadline(slow_statements, client.raw().send(&text, &[]));
    match locked.await? {
        Ok(_) => Ok(()),
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
            Err(StoreError(missing(target)))
        }
        Err(error) => {
            let StoreError(error) = error.into();
            Err(StoreError(
                error.context(format!("cannot lock table {table}")),
            ))
        }
    }
}

/// Returns the row of `table/state.sql`, if the table has versions.
async fn read_state(
    client: &PipelinedClient,
    mode: TableMode,
    access: TableAccess,
) -> Result<Option<Row>, StoreError> {
    if mode == TableMode::Events {
        return Ok(None);
    }
    let name = &client.consumer().name;
    let may_delete = access == TableAccess::Delete;
    let lock = statement!("table/lock_keys", name, may_delete);
    let read = statement!("table/state", name);
    let (locked, rows) = join(client.query(lock), client.query(read)).await;
    locked?;
    Ok(rows?.pop())
}

/// Records that the consumer's handler is `table`, if it is. Its positions must exist, and no worker may have run yet.
pub async fn record_handler(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let Target::Table(_) = consumer.target else {
        return Ok(());
    };
    statement!("table/record_handler", consumer.name)
        .execute(client)
        .await
}
