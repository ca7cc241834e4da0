//! The handler's table during one transaction.
//!
//! The transaction locks the table first, and then verifies its layout. So no cast is that of an earlier definition, and a
//! table that is missing, locked or no longer fits fails the transaction, and not an event.
//!
//! The table drops repeats by itself. Only the invalid records that lack what it compares enter the inbox.

pub mod column;
pub mod known;
pub mod layout;
pub mod lookup;

use std::{collections::HashMap, sync::Arc};

use anyhow::{Context as _, anyhow};
use futures_util::future::{OptionFuture, join};
use tokio_postgres::Client;

use self::{
    known::{KnownTable, RecordFacts, TableState, read_failed},
    layout::TableLayout,
};
use super::{
    client::{PipelinedClient, StoreError},
    statement::statement,
};
use crate::{
    consume::{
        consumer::{Consumer, TableTarget, Target},
        core::{ConsumerRecord, InboxFacts, identity::may_equal, table::key, tombstone::Tombstone},
    },
    postgres::client::quote::table,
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
    known: Arc<KnownTable>,
    /// About the claimed records. Its failed keys include those of this transaction.
    facts: RecordFacts,
    /// A retry of dead letters claims no records.
    has_claimed: bool,
    /// These two begin as the table's state has them, and the transaction may change them.
    has_failed_keys: bool,
    scope: Option<String>,
    results: TableResults,
}

impl OpenTable {
    /// Locks the table, and reads the facts about the records to claim. That takes one round trip, together with the
    /// deferred statements, unless the table's state has changed.
    pub(super) async fn open(
        client: &PipelinedClient,
        target: &TableTarget,
        records: &[&ConsumerRecord],
        access: TableAccess,
    ) -> Result<Self, StoreError> {
        let earlier = client.topic().table();
        let facts = (earlier.as_ref()).map(|it| it.read_facts(client, records, access));
        let state = TableState::lock_and_read(client, target, access);
        let (state, facts) = join(state, OptionFuture::from(facts)).await;
        let state = state?;
        let (known, facts) = match earlier.zip(facts.transpose()?) {
            Some((known, facts)) if known.state == state => (known, facts),
            _ => {
                let known = Arc::new(KnownTable::read(client, target, state).await?);
                let facts = known.read_facts(client, records, access).await?;
                client.topic().set_table(Some(known.clone()));
                (known, facts)
            }
        };
        // A few large batches can outgrow the plans.
        client.count_events(records.len());
        Ok(OpenTable {
            facts,
            has_claimed: !records.is_empty(),
            has_failed_keys: known.state.has_failed_keys,
            scope: known.state.scope.clone(),
            results: TableResults::default(),
            known,
        })
    }

    pub fn layout(&self) -> &TableLayout {
        &self.known.layout
    }

    /// Whether the version of any tombstone was kept when the transaction began.
    pub fn had_tombstones(&self) -> bool {
        self.known.state.has_tombstones
    }

    /// Returns the last tombstones that the claimed keys had then, by identity. `None`: they were not read.
    pub fn claimed_tombstones(&self) -> Option<&HashMap<Vec<u8>, Tombstone>> {
        self.facts.tombstones.as_ref()
    }

    pub fn has_failed_keys(&self) -> bool {
        self.has_failed_keys
    }

    pub fn failed_tombstone(&self, record: &ConsumerRecord) -> Option<Tombstone> {
        *self.facts.failed.get(key(record))?
    }

    /// Notes that the call for this record alone has failed.
    pub fn add_failure(&mut self, record: &ConsumerRecord) {
        let is_of_table = may_equal(record.scope.as_deref(), self.scope.as_deref());
        let Some(version) = record.row_version().filter(|_| is_of_table) else {
            return;
        };
        self.has_failed_keys = true;
        if record.is_tombstone() {
            let last = self.facts.failed.entry(key(record).into());
            Tombstone::of(record, version).raise(last.or_default());
        }
    }

    /// A retry of dead letters has no claim, so each of its calls reads the failed tombstones of its keys.
    pub(super) async fn read_failed_for_retry(
        &mut self,
        client: &PipelinedClient,
        records: &[&ConsumerRecord],
    ) -> Result<(), StoreError> {
        if !self.has_claimed && self.has_failed_keys {
            for (key, tombstone) in read_failed(client, records, self.scope()).await? {
                if let Some(tombstone) = tombstone {
                    tombstone.raise(self.facts.failed.entry(key).or_default());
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
            let column = &self.layout().columns()[same[0]].name;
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

    /// Adds the facts about the claimed records that stay out of the inbox.
    pub(super) fn add_facts(&mut self, facts: &mut InboxFacts) {
        facts.failed.extend(self.facts.failed.keys().cloned());
        facts.duplicates.extend(self.facts.repeats.drain(..));
        for (key, scopes) in self.facts.letters.held.drain() {
            facts.held.entry(key).or_default().extend(scopes);
        }
    }
}

pub fn missing(target: &TableTarget) -> anyhow::Error {
    anyhow!(
        "there is no table {}: create it, or change consumer.table",
        table(&target.name)
    )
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
