//! What a topic's transactions know of the handler's table, and the reads that depend on it.
//!
//! Reading the columns costs the server more than writing an event. So the layout is kept, and each transaction only
//! reads a [`TableState`], after it has locked the table. It sends its other reads along, as if that state were unchanged.
//! If it has changed, their results are dropped, and all is read again.

use std::{borrow::Cow, collections::HashMap};

use anyhow::Context as _;
use futures_util::future::{OptionFuture, join3, join4};
use tokio_postgres::{Row, error::SqlState};

use super::{
    TableAccess,
    layout::{TableDefinition, TableLayout},
    missing,
};
use crate::{
    consume::{
        consumer::{TableMode, TableTarget},
        core::{
            ConsumerRecord, InboxFacts,
            identity::name_with_version,
            table::{KeyedRecords, StoredVersions, key},
            tombstone::Tombstone,
        },
        store::{
            client::{PipelinedClient, StoreError},
            inbox,
            statement::statement,
            tombstones::{self, TombstoneNames},
        },
    },
    postgres::client::{quote::table, script::sql_file},
};

#[derive(PartialEq, Eq)]
pub struct TableState {
    /// It changes with the table's columns, their types, and its indexes, triggers and row-level security.
    definition: String,
    has_letters: bool,
    /// An open dead letter holds no key, so a higher version may resolve it.
    pub has_failed_keys: bool,
    /// The version of some tombstone is kept.
    pub has_tombstones: bool,
    /// The one scope that a table with versions takes. `None`: no event has had one yet.
    pub scope: Option<String>,
}

pub struct KnownTable {
    pub state: TableState,
    pub layout: TableLayout,
}

/// What the database has about the events and the keys of some records.
#[derive(Default)]
pub struct RecordFacts {
    /// The offsets of the records that repeat the event of a dead letter. Even that of an ignored one must not be written.
    pub repeats: Vec<i64>,
    /// Its field `held` has their held keys.
    pub letters: InboxFacts,
    pub failed: FailedKeys,
    /// The last tombstones, by the identity of their keys. `None`: they were not read.
    pub tombstones: Option<HashMap<Vec<u8>, Tombstone>>,
}

/// The keys that have a failed dead letter, each with the highest tombstone among those.
pub type FailedKeys = HashMap<Vec<u8>, Option<Tombstone>>;

impl TableState {
    /// Sends the deferred statements, locks the table, and reads its state, all in one round trip.
    pub async fn lock_and_read(
        client: &PipelinedClient,
        target: &TableTarget,
        access: TableAccess,
    ) -> Result<Self, StoreError> {
        let name = &client.consumer().name;
        let has_versions = target.mode == TableMode::State;
        let may_delete = access == TableAccess::Delete;
        let lock_keys = statement!("table/lock_keys", name, may_delete);
        let text = if has_versions {
            sql_file!("consumer/table/probe_with_state")
        } else {
            sql_file!("consumer/table/probe")
        };
        let probe = statement!(text = text, name, target.name.schema, target.name.name);
        // The server runs them in this order, so the probe sees what the holders of the locks have committed.
        let (flushed, locked, keys_locked, probed) = join4(
            client.flush(),
            lock(client, target),
            OptionFuture::from(has_versions.then(|| client.query(lock_keys))),
            client.query(probe),
        )
        .await;
        flushed?;
        locked?;
        keys_locked.transpose()?;
        let probed = probed?.pop().context("no answer").map_err(StoreError)?;
        let definition: Option<String> = probed.try_get("definition")?;
        let mut state = TableState {
            definition: definition.ok_or_else(|| StoreError(missing(target)))?,
            has_letters: probed.try_get("has_letters")?,
            has_failed_keys: probed.try_get("has_failed_keys")?,
            has_tombstones: false,
            scope: None,
        };
        if has_versions {
            state.has_tombstones = probed.try_get("has_tombstones")?;
            state.scope = probed.try_get("scope")?;
        }
        Ok(state)
    }
}

impl KnownTable {
    /// Reads the layout. `state` must have been read before, so that the next transaction notices a change in between.
    pub async fn read(
        client: &PipelinedClient,
        target: &TableTarget,
        state: TableState,
    ) -> Result<Self, StoreError> {
        let read = statement!("table/columns", target.name.schema, target.name.name);
        let definition = TableDefinition::from_rows(&client.query(read).await?)?;
        let definition = definition.ok_or_else(|| StoreError(missing(target)))?;
        let layout = TableLayout::new(target, definition).map_err(|it| StoreError(it.into()))?;
        Ok(KnownTable { state, layout })
    }

    /// Reads what the state says may exist for these records. The first poll sends all statements.
    pub async fn read_facts(
        &self,
        client: &PipelinedClient,
        records: &[&ConsumerRecord],
        access: TableAccess,
    ) -> Result<RecordFacts, StoreError> {
        let state = &self.state;
        // The claim in the inbox reads the same of the others.
        let outside = Vec::from_iter(records.iter().copied().filter(|it| !it.enters_inbox()));
        let failed = read_failed(client, &outside, state.scope.as_deref());
        // A call that deletes reads the tombstones together with the rows.
        let needs_tombstones = state.has_tombstones && access == TableAccess::Write;
        let (letters, failed, tombstones) = join3(
            OptionFuture::from(state.has_letters.then(|| read_letters(client, &outside))),
            OptionFuture::from(state.has_failed_keys.then_some(failed)),
            OptionFuture::from(needs_tombstones.then(|| self.read_tombstones(client, records))),
        )
        .await;
        let (repeats, letters) = letters.transpose()?.unwrap_or_default();
        Ok(RecordFacts {
            repeats,
            letters,
            failed: failed.transpose()?.unwrap_or_default(),
            tombstones: tombstones.transpose()?.flatten(),
        })
    }

    /// `None`: a key does not fit its column, which the call will report.
    async fn read_tombstones(
        &self,
        client: &PipelinedClient,
        records: &[&ConsumerRecord],
    ) -> Result<Option<HashMap<Vec<u8>, Tombstone>>, StoreError> {
        let Ok(keyed) = KeyedRecords::new(records, self.layout.key_kind()) else {
            return Ok(None);
        };
        let names = TombstoneNames::of(&keyed);
        let read = statement!("table/read_tombstones", client.consumer().name, names.names);
        let mut stored = vec![StoredVersions::default(); keyed.firsts().len()];
        names.fill(&mut stored, &client.query(read).await?)?;
        let with_identity =
            |(at, it): (_, &StoredVersions)| Some((it.tombstone?, keyed.identity(at)));
        let found = stored.iter().enumerate().filter_map(with_identity);
        Ok(Some(found.map(|(it, key)| (key.into(), it)).collect()))
    }
}

/// Returns the offsets of the records that repeat the event of a dead letter, and the held keys.
async fn read_letters(
    client: &PipelinedClient,
    records: &[&ConsumerRecord],
) -> Result<(Vec<i64>, InboxFacts), StoreError> {
    let Some(first) = records.first() else {
        return Ok(Default::default());
    };
    let names = records
        .iter()
        .map(|it| name_with_version(it).map_or(Cow::Borrowed(it.event_id.as_str()), Cow::Owned));
    let names = Vec::from_iter(names);
    let names = Vec::from_iter(names.iter().map(|name| &**name));
    // What the inbox has forgotten does not matter to these records.
    let kept_until = i64::MAX;
    let found = inbox::read_facts(client, first.partition, records, &names, kept_until).await?;
    let named = records.iter().zip(names);
    let repeats = named.filter(|(_, name)| found.with_letter.contains(*name));
    Ok((repeats.map(|(record, _)| record.offset).collect(), found))
}

pub async fn read_failed(
    client: &PipelinedClient,
    records: &[&ConsumerRecord],
    scope: Option<&str>,
) -> Result<FailedKeys, StoreError> {
    if records.is_empty() {
        return Ok(FailedKeys::new());
    }
    let mut keys = Vec::from_iter(records.iter().map(|it| key(it)));
    keys.sort_unstable();
    keys.dedup();
    let read = statement!("table/failed_keys", client.consumer().name, keys, scope);
    let of_row = |row: &Row| {
        let key = keys[row.try_get::<_, i64>("number")? as usize - 1];
        Ok((key.into(), tombstones::from_row(row)?))
    };
    client.query(read).await?.iter().map(of_row).collect()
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
