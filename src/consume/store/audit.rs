//! The reads of `walpost audit --consumer`. A *scan* lists many rows cheaply, and a *lookup* finds all that is stored about
//! some records. Each has a transaction of its own, and takes no lock that a running consumer would wait for.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use tokio_postgres::{Client, Row};

use super::{
    history::{History, time_of},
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
            ConsumerRecord,
            trace::{ConsumerProgress, Trace},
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
                at_ms: time_of(row, "record_at")?,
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
                time_of(row, "record_at")?,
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
        let history = History::of(&self.client, consumer);
        let table = match &consumer.target {
            Target::Table(target) => Some(&**target).zip(layout),
            Target::Function(_) | Target::Service => None,
        };
        let progress = history.progress().await?;
        Ok((progress, history.traces(records, table).await?))
    }
}

fn is_of_value(error: &anyhow::Error) -> bool {
    let mut codes = sqlstates(error).iter();
    error.is::<UnfitValue>() || codes.any(|it| it.code().starts_with(DATA_EXCEPTION))
}
