//! What a transaction of handler `table` reads before it writes, in one round trip.
//!
//! It locks the table first, and then reads its columns. So no cast is that of an earlier definition, and a table that is
//! missing, locked or no longer fits fails the transaction, and not an event.
//!
//! The table drops repeats by itself. Only invalid records and tombstones without a version enter the inbox.

pub mod layout;
pub mod lookup;

use std::borrow::Cow;

use anyhow::{Context as _, anyhow};
use futures_util::future::{join, join4};
use tokio_postgres::{Client, Row, error::SqlState};

use self::layout::{TableDefinition, TableLayout};
use super::{
    client::{PipelinedClient, StoreError},
    inbox,
    statement::statement,
};
use crate::{
    consume::{
        consumer::{Consumer, TableMode, TableTarget, Target},
        core::{ConsumerRecord, InboxFacts, identity::name_with_version},
    },
    postgres::client::{quote::table, script::sql_file},
};

/// What a transaction may do to a table with versions. `table/lock_keys.sql` explains why that matters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TableAccess {
    Write,
    Delete,
}

pub struct OpenTable {
    layout: TableLayout,
    has_letters: bool,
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
        let mut open = OpenTable {
            layout: TableLayout::new(target, definition).map_err(|it| StoreError(it.into()))?,
            has_letters: !letters?.is_empty(),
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

    /// Adds the facts about records that stay out of the inbox: their held keys, and which of them repeat the event of
    /// a dead letter. Even that of an ignored one must not be written.
    pub(super) async fn add_facts(
        &self,
        client: &PipelinedClient,
        partition: i32,
        records: &[&ConsumerRecord],
        facts: &mut InboxFacts,
    ) -> Result<(), StoreError> {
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
        let found = inbox::read_facts(client, partition, records, &names, kept_until).await?;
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
