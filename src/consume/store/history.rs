//! Finds all that a consumer's database has of some records, under the names that the consumer gives them. `walpost find`,
//! `walpost audit` and `walpost rewind` share this lookup, and `core/effect.rs` judges its result.

use std::{collections::HashMap, time::SystemTime};

use tokio_postgres::{Client, Row};

use super::{
    inbox::possible_names,
    statement::statement,
    table::{layout::TableLayout, lookup},
};
use crate::consume::{
    consumer::{Consumer, TableMode, TableTarget},
    core::{
        ConsumerRecord, RepeatGuard,
        identity::{
            EventIdentity, StoredEvent, key_hash, longer_name_if_needed, name_with_version,
        },
        trace::{
            ConsumerProgress, InboxRow, NamedEntry, PassedOffsets, RecordPosition, StoredLetter,
            Trace,
        },
    },
};

/// The rows of one consumer in schema `walpost`. Its reads begin no transaction, and take no lock.
#[derive(Clone, Copy)]
pub struct History<'a> {
    pub client: &'a Client,
    /// `NAME` or `NAME:TOPIC`.
    pub consumer: &'a str,
    pub is_queue: bool,
}

impl<'a> History<'a> {
    pub fn of(client: &'a Client, consumer: &'a Consumer) -> Self {
        History {
            client,
            consumer: &consumer.name,
            is_queue: consumer.queue.is_some(),
        }
    }

    pub async fn progress(self) -> anyhow::Result<ConsumerProgress> {
        let mut progress = ConsumerProgress::default();
        let read = statement!("history/partitions", self.consumer);
        for row in read.query(self.client).await? {
            let passed = PassedOffsets {
                first: row.try_get("first_offset")?,
                next: row.try_get("next_offset")?,
                may_begin_earlier: !row.try_get::<_, bool>("is_start_known")?,
            };
            progress
                .partitions
                .insert(row.try_get("partition")?, passed);
            progress.forgotten_ms = progress.forgotten_ms.max(row.try_get("forgotten")?);
        }
        Ok(progress)
    }

    /// Returns a trace for each record. Read the progress first, or an event that is applied in between looks skipped.
    pub async fn traces(
        self,
        records: &[&ConsumerRecord],
        table: Option<(&TableTarget, &TableLayout)>,
    ) -> anyhow::Result<Vec<Trace>> {
        // This precedes the planner's settings, with which the server would compare each dead letter with each offset.
        let offsets = Vec::from_iter(records.iter().map(|it| it.offset));
        let mut letters = HashMap::new();
        let read = statement!("history/letters_at", self.consumer, offsets);
        for row in read.query(self.client).await? {
            let letter = letter_of(&row)?;
            // The time tells the record from one that a former topic had at its offset.
            letters.insert((letter.record, time_of(&row, "record_at")?), letter);
        }
        let is_local = true;
        let planner = statement!("set_planner", is_local);
        planner.execute(self.client).await?;
        let entries = self.entries(records).await?;
        let mut traces = Vec::from_iter(records.iter().zip(entries).map(|(record, entry)| Trace {
            own_letter: letters.get(&(record.position(), record.at)).copied(),
            entry,
            table: None,
        }));
        if let Some((target, layout)) = table {
            let may_have_row = |record: &ConsumerRecord| match target.mode {
                TableMode::State => record.key.is_some(),
                TableMode::Events => record.guard == RepeatGuard::RowId,
            };
            let all = records.iter().copied().zip(&mut traces);
            let (events, traces): (Vec<_>, Vec<_>) = all
                .filter(|(record, trace)| may_have_row(record) && trace.unresolved().is_none())
                .unzip();
            let found = lookup::find_all(self.client, self.consumer, target, layout, &events);
            for (trace, found) in traces.into_iter().zip(found.await?) {
                trace.table = Some(found);
            }
        }
        Ok(traces)
    }

    /// Finds each record's entry under the name that the consumer would give it.
    pub async fn entries(
        self,
        records: &[&ConsumerRecord],
    ) -> anyhow::Result<Vec<Option<NamedEntry>>> {
        // The dead letter of a table's event has one possible name.
        let fixed_name = |record: &ConsumerRecord| {
            name_with_version(record).unwrap_or_else(|| record.event_id.clone())
        };
        let mut names = Vec::new();
        for record in records {
            match record.guard {
                RepeatGuard::Inbox => names.extend(possible_names(&[self.identity(record)])),
                RepeatGuard::RowVersion(_) | RepeatGuard::RowId => names.push(fixed_name(record)),
            }
        }
        names.sort_unstable();
        names.dedup();
        let mut stored = HashMap::new();
        let mut entries = HashMap::new();
        let read = statement!("history/find", self.consumer, names);
        for row in read.query(self.client).await? {
            let entry = entry_of(&row)?;
            let event = StoredEvent {
                scope: entry.scope.clone(),
                key_hash: entry.key_hash,
                ..StoredEvent::default()
            };
            stored.insert(entry.name.clone(), event);
            entries.insert(entry.name.clone(), entry);
        }
        let entry_as = |event: EventIdentity<'_>| {
            // Handler `http` may have stored the event under its longer name although its id was free. That is found anyway.
            let needs_suffix = false;
            let longer = longer_name_if_needed(&event, needs_suffix, &stored);
            entries.get(longer.as_deref().unwrap_or(event.id))
        };
        let find = |record: &&ConsumerRecord| {
            if record.guard != RepeatGuard::Inbox {
                return entries.get(&fixed_name(record)).cloned();
            }
            let event = self.identity(record);
            let with_other_key = || {
                let key_hash = None;
                // In a queue, another key within a scope is known to be another event.
                entry_as(EventIdentity { key_hash, ..event })
                    .filter(|it| !self.is_queue || it.scope.is_none())
            };
            entry_as(event).or_else(with_other_key).cloned()
        };
        Ok(records.iter().map(find).collect())
    }

    /// Lists the unresolved dead letters with one of these ids and a longer name. Without its record, an event's name is
    /// not known, so any of them may be its own.
    pub async fn unresolved_with_id(self, ids: &[String]) -> anyhow::Result<Vec<NamedEntry>> {
        let read = statement!("history/unresolved_with_id", self.consumer, ids);
        let rows = read.query(self.client).await?;
        rows.iter().map(entry_of).collect()
    }

    fn identity(self, record: &ConsumerRecord) -> EventIdentity<'_> {
        EventIdentity {
            id: &record.event_id,
            scope: record.scope.as_deref(),
            key_hash: record.key.as_deref().map(key_hash),
            is_from_queue: self.is_queue,
        }
    }
}

fn entry_of(row: &Row) -> anyhow::Result<NamedEntry> {
    let mut entry = NamedEntry {
        name: row.try_get("name")?,
        scope: row.try_get("scope")?,
        key_hash: row.try_get("key_hash")?,
        at_ms: time_of(row, "record_at")?,
        row: None,
        letter: None,
    };
    if let Some(partition) = row.try_get("row_partition")? {
        let offset = row.try_get("row_offset")?;
        entry.row = Some(InboxRow {
            record: RecordPosition { partition, offset },
            processed_at: time_of(row, "processed_at")?,
        });
    }
    if row.try_get::<_, Option<i64>>("id")?.is_some() {
        entry.letter = Some(letter_of(row)?);
    }
    Ok(entry)
}

fn letter_of(row: &Row) -> anyhow::Result<StoredLetter> {
    Ok(StoredLetter {
        id: row.try_get("id")?,
        record: RecordPosition {
            partition: row.try_get("partition")?,
            offset: row.try_get("offset")?,
        },
        status: row.try_get("status")?,
        is_older_than_inbox: row.try_get::<_, Option<&str>>("error_code")?
            == Some("older_than_inbox"),
    })
}

/// Reads a time in milliseconds. That of a record was stored through a float, so it is rounded.
pub(super) fn time_of(row: &Row, column: &str) -> anyhow::Result<i64> {
    let time: SystemTime = row.try_get(column)?;
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Ok(((since.as_micros() + 500) / 1000) as i64)
}
