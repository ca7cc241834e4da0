//! The reads of `walpost audit --consumer`. A *scan* lists many rows cheaply, and a *lookup* finds all that is stored about
//! some records. Each has a transaction of its own, and takes no lock that a running consumer would wait for.

use std::{collections::HashMap, pin::pin, time::SystemTime};

use futures_util::TryStreamExt as _;
use tokio_postgres::{Client, Row};

use super::{
    inbox::possible_names,
    statement::{Parameter, parameter, statement},
    table::{
        layout::TableLayout,
        lookup::{self, UnfitValue},
    },
};
use crate::{
    consume::{
        consumer::{Consumer, Target},
        core::{
            ConsumerRecord, RepeatGuard,
            identity::{
                EventIdentity, StoredEvent, key_hash, longer_name_if_needed, name_with_version,
            },
            trace::{ConsumerProgress, NamedEntry, PassedOffsets, Trace},
        },
    },
    postgres::client::{
        error::{explain, sqlstates},
        script::sql_file,
    },
};

/// The SQLSTATE class of a text that is no value of its type.
const DATA_EXCEPTION: &str = "22";

pub struct InboxEntry<'a> {
    pub name: &'a str,
    pub scope: Option<&'a str>,
    pub key_hash: Option<i32>,
    pub at_ms: i64,
}

pub async fn read_progress(client: &Client, consumer: &str) -> anyhow::Result<ConsumerProgress> {
    let mut progress = ConsumerProgress::default();
    for row in statement!("audit/partitions", consumer)
        .query(client)
        .await?
    {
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

pub struct AuditStore {
    client: Client,
    /// `None`: the handler is no table.
    layout: Option<TableLayout>,
}

impl AuditStore {
    /// `template` has the settings that all topics of the consumer share.
    pub async fn open(client: Client, template: &Consumer) -> anyhow::Result<Self> {
        let layout = match &template.target {
            Target::Table(target) => Some(lookup::read_layout(&client, target).await?),
            Target::Function(_) | Target::Service => None,
        };
        Ok(AuditStore { client, layout })
    }

    /// Lists entries that were stored from `from_ms` on.
    pub async fn scan_inbox(
        &self,
        consumer: &str,
        from_ms: i64,
        mut on_entry: impl FnMut(InboxEntry<'_>),
    ) -> anyhow::Result<()> {
        let read = statement!("audit/scan_inbox", consumer, from_ms);
        let on_row = |row: &Row| {
            on_entry(InboxEntry {
                name: row.try_get("event_id")?,
                scope: row.try_get("scope")?,
                key_hash: row.try_get("key_hash")?,
                at_ms: record_time(row)?,
            });
            Ok(())
        };
        self.scan(read.text, read.parameters, on_row).await
    }

    /// Lists the partition, the offset and the time of the entries whose records have one of these offsets.
    pub async fn scan_inbox_at(
        &self,
        consumer: &str,
        offsets: Vec<i64>,
        mut on_entry: impl FnMut(i32, i64, i64),
    ) -> anyhow::Result<()> {
        let read = statement!("audit/entries_at", consumer, offsets);
        let on_row = |row: &Row| {
            on_entry(
                row.try_get("partition")?,
                row.try_get("offset")?,
                record_time(row)?,
            );
            Ok(())
        };
        self.scan(read.text, read.parameters, on_row).await
    }

    /// Lists the key or id, and the version, of at most `most` rows of the handler's table.
    pub async fn scan_table(
        &self,
        most: i64,
        mut on_row: impl FnMut(&str, Option<i64>),
    ) -> anyhow::Result<()> {
        let Some(text) = self.layout.as_ref().and_then(TableLayout::scan_statement) else {
            return Ok(());
        };
        let on_row = |row: &Row| {
            on_row(row.try_get("value")?, row.try_get("version")?);
            Ok(())
        };
        self.scan(&text, &[parameter(&most)], on_row).await
    }

    /// Lists the event id and the key of each open or ignored dead letter.
    pub async fn scan_letters(
        &self,
        consumer: &str,
        mut on_letter: impl FnMut(&str, Option<&[u8]>),
    ) -> anyhow::Result<()> {
        let read = statement!("audit/scan_letters", consumer);
        let on_row = |row: &Row| {
            on_letter(row.try_get("event_id")?, row.try_get("key")?);
            Ok(())
        };
        self.scan(read.text, read.parameters, on_row).await
    }

    async fn scan(
        &self,
        text: &str,
        parameters: &[Parameter<'_>],
        mut on_row: impl FnMut(&Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let read = async {
            let rows = self
                .client
                .query_typed_raw(text, parameters.iter().cloned());
            let mut rows = pin!(rows.await.map_err(explain)?);
            while let Some(row) = rows.try_next().await.map_err(explain)? {
                on_row(&row)?;
            }
            Ok(())
        };
        self.in_snapshot(read).await
    }

    async fn in_snapshot<T>(
        &self,
        read: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let begin = self.client.batch_execute(sql_file!("consumer/audit/begin"));
        begin.await.map_err(explain)?;
        let result = read.await;
        let ended = self.client.batch_execute("ROLLBACK").await;
        result.and_then(|value| ended.map(|()| value).map_err(explain))
    }

    /// Calls `on_trace` with the index of each record, its trace, and the consumer's progress in the same snapshot.
    pub async fn look_up(
        &self,
        consumer: &Consumer,
        records: &[&ConsumerRecord],
        mut on_trace: impl FnMut(usize, Trace, &ConsumerProgress) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut parts = Vec::from_iter(Some(0..records.len()));
        while let Some(part) = parts.pop() {
            let some = &records[part.clone()];
            let layout = self.layout.as_ref();
            let (progress, traces) = match self
                .in_snapshot(self.read_traces(consumer, some, layout))
                .await
            {
                // The error does not name the key that the column refuses, so the part is halved until that is alone.
                Err(error) if is_of_value(&error) && some.len() > 1 => {
                    let middle = part.start + some.len() / 2;
                    parts.extend([middle..part.end, part.start..middle]);
                    continue;
                }
                Err(error) if is_of_value(&error) => {
                    self.in_snapshot(self.read_traces(consumer, some, None))
                        .await?
                }
                result => result?,
            };
            for (index, trace) in part.zip(traces) {
                on_trace(index, trace, &progress)?;
            }
        }
        Ok(())
    }

    /// Without a `layout` the table is not read.
    async fn read_traces(
        &self,
        consumer: &Consumer,
        records: &[&ConsumerRecord],
        layout: Option<&TableLayout>,
    ) -> anyhow::Result<(ConsumerProgress, Vec<Trace>)> {
        let (client, name) = (&self.client, &consumer.name);
        // This precedes the planner's settings, with which the server would compare each dead letter with each offset.
        let offsets = Vec::from_iter(records.iter().map(|it| it.offset));
        let mut letters = HashMap::new();
        for row in statement!("audit/letters_at", name, offsets)
            .query(client)
            .await?
        {
            let record: (i32, i64, i64) = (
                row.try_get("partition")?,
                row.try_get("offset")?,
                record_time(&row)?,
            );
            letters.insert(record, row.try_get("status")?);
        }
        let is_local = true;
        statement!("set_planner", is_local).execute(client).await?;
        let progress = read_progress(client, name).await?;
        let entries = self.read_entries(name, records).await?;
        let mut traces = Vec::from_iter(records.iter().zip(entries).map(|(record, entry)| {
            Trace {
                // The time tells the record from one that a former topic had at its offset.
                own_letter: letters
                    .get(&(record.partition, record.offset, record.at))
                    .copied(),
                entry,
                table: None,
            }
        }));
        if let (Target::Table(target), Some(layout)) = (&consumer.target, layout) {
            let all = records.iter().zip(&mut traces);
            let valid = all
                .filter(|(record, trace)| record.fault.is_none() && !trace.has_unresolved_letter());
            let (events, traces): (Vec<&ConsumerRecord>, Vec<_>) =
                valid.map(|(record, trace)| (*record, trace)).unzip();
            let found = lookup::find_all(client, name, target, layout, &events).await?;
            for (trace, found) in traces.into_iter().zip(found) {
                trace.table = Some(found);
            }
        }
        Ok((progress, traces))
    }

    /// Finds each record's entry under the name that the consumer would give it.
    async fn read_entries(
        &self,
        consumer: &str,
        records: &[&ConsumerRecord],
    ) -> anyhow::Result<Vec<Option<NamedEntry>>> {
        // The dead letter of a table's event has one possible name.
        let fixed_name = |record: &ConsumerRecord| {
            name_with_version(record).unwrap_or_else(|| record.event_id.clone())
        };
        let mut names = Vec::new();
        for record in records {
            match record.guard {
                RepeatGuard::Inbox => names.extend(possible_names(&[identity(record)])),
                RepeatGuard::RowVersion(_) | RepeatGuard::RowId => names.push(fixed_name(record)),
            }
        }
        names.sort_unstable();
        names.dedup();
        let mut stored = HashMap::new();
        let mut entries = HashMap::new();
        for row in statement!("audit/find", consumer, names)
            .query(&self.client)
            .await?
        {
            let name: String = row.try_get("name")?;
            let entry = NamedEntry {
                key_hash: row.try_get("key_hash")?,
                at_ms: record_time(&row)?,
                letter: row.try_get("status")?,
            };
            let event = StoredEvent {
                scope: row.try_get("scope")?,
                key_hash: entry.key_hash,
                ..StoredEvent::default()
            };
            stored.insert(name.clone(), event);
            entries.insert(name, entry);
        }
        let entry_of = |record: &&ConsumerRecord| {
            if record.guard != RepeatGuard::Inbox {
                return entries.get(&fixed_name(record)).copied();
            }
            let entry_as = |event: EventIdentity<'_>| {
                // Handler `http` may have stored the event under its longer name although its id was free. That is found anyway.
                let needs_suffix = false;
                let longer = longer_name_if_needed(&event, needs_suffix, &stored);
                entries.get(longer.as_deref().unwrap_or(event.id)).copied()
            };
            let event = identity(record);
            entry_as(event).or_else(|| {
                entry_as(EventIdentity {
                    key_hash: None,
                    ..event
                })
            })
        };
        Ok(records.iter().map(entry_of).collect())
    }
}

fn identity(record: &ConsumerRecord) -> EventIdentity<'_> {
    EventIdentity {
        id: &record.event_id,
        scope: record.scope.as_deref(),
        key_hash: record.key.as_deref().map(key_hash),
        is_from_queue: false,
    }
}

fn is_of_value(error: &anyhow::Error) -> bool {
    let mut codes = sqlstates(error).iter();
    error.is::<UnfitValue>() || codes.any(|it| it.code().starts_with(DATA_EXCEPTION))
}

/// Reads column `record_at` in milliseconds. It was stored through a float, so it is rounded.
fn record_time(row: &Row) -> anyhow::Result<i64> {
    let time: SystemTime = row.try_get("record_at")?;
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Ok(((since.as_micros() + 500) / 1000) as i64)
}
