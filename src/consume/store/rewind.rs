//! The statements of `walpost rewind`. All changes are made in one transaction, which holds the lock of every partition.

use std::{collections::BTreeMap, time::Duration};

use serde_json::Value;
use tokio_postgres::Client;

use super::{positions::PartitionOffsets, statement::statement};
use crate::{
    consume::core::{FencingToken, trace::NamedEntry},
    postgres::client::{
        conninfo::ConnInfo,
        error::explain,
        settings::REWIND_OPTIONS,
        sql::{connect_and_hear, limit_statements, without_time_limits},
    },
};

/// Two statements read or delete all of a consumer's rows in a table.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(1800);

/// A row of `walpost.consumer_position`.
#[derive(Clone, Copy)]
pub struct StoredPartition {
    pub position: i64,
    /// The offset after the last record in the inbox, and at least the position.
    pub settled_end: i64,
    pub token: FencingToken,
    pub has_accepted_gap: bool,
    /// When the consumer first met the partition, if it was added or its topic recreated. In milliseconds since 1970.
    pub added_at: Option<i64>,
}

pub type StoredPartitions = BTreeMap<i32, StoredPartition>;

pub struct OpenLetters {
    pub count: u64,
    pub first_id: i64,
}

pub struct RewindStore {
    client: Client,
}

impl RewindStore {
    pub async fn connect(info: &ConnInfo) -> anyhow::Result<Self> {
        let client = connect_and_hear(info, "walpost:rewind", REWIND_OPTIONS, |_| {}).await?;
        without_time_limits(&client).await.map_err(explain)?;
        let limited = limit_statements(&client, STATEMENT_TIMEOUT).await;
        limited.map_err(explain)?;
        Ok(RewindStore { client })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub async fn partitions(&self, consumer: &str) -> anyhow::Result<StoredPartitions> {
        let mut partitions = StoredPartitions::new();
        let read = statement!("rewind/partitions", consumer);
        for row in read.query(&self.client).await? {
            let stored = StoredPartition {
                position: row.try_get("next_offset")?,
                settled_end: row.try_get("settled_end")?,
                token: FencingToken(row.try_get("token")?),
                has_accepted_gap: row.try_get("has_accepted_gap")?,
                added_at: row.try_get("added_at")?,
            };
            partitions.insert(row.try_get("partition")?, stored);
        }
        Ok(partitions)
    }

    /// Returns `None` if no dead letter from these offsets on is open.
    pub async fn open_letters(
        &self,
        consumer: &str,
        starts: &PartitionOffsets,
    ) -> anyhow::Result<Option<OpenLetters>> {
        let (partitions, offsets): (Vec<i32>, Vec<i64>) = starts.iter().unzip();
        let count = statement!("rewind/open_letters", consumer, partitions, offsets);
        let row = count.query_one(&self.client).await?;
        let count = row.try_get::<_, i64>("count")?.unsigned_abs();
        let first_id: Option<i64> = row.try_get("first_id")?;
        Ok(first_id.map(|first_id| OpenLetters { count, first_id }))
    }

    pub async fn begin(&self) -> anyhow::Result<()> {
        self.client.batch_execute("BEGIN").await.map_err(explain)
    }

    /// Locks the partitions, and returns whether they still have these fencing tokens.
    pub async fn lock(&self, consumer: &str, expected: &StoredPartitions) -> anyhow::Result<bool> {
        let mut tokens = Vec::new();
        for row in statement!("rewind/lock", consumer)
            .query(&self.client)
            .await?
        {
            tokens.push((
                row.try_get("partition")?,
                FencingToken(row.try_get("token")?),
            ));
        }
        Ok(expected
            .iter()
            .map(|(number, it)| (*number, it.token))
            .eq(tokens))
    }

    /// Moves the positions back to `starts`, which must have every partition, and writes `details` to the audit log.
    /// `time` is `None` for the topic's beginning.
    pub async fn move_back(
        &self,
        consumer: &str,
        starts: &PartitionOffsets,
        time: Option<i64>,
        details: &Value,
    ) -> anyhow::Result<()> {
        let (partitions, offsets): (Vec<i32>, Vec<i64>) = starts.iter().unzip();
        let token: i64 = rand::random();
        let change = statement!(
            "rewind/move",
            consumer,
            partitions,
            offsets,
            time,
            token,
            details
        );
        change.execute(&self.client).await
    }

    /// Removes these events from the inbox, with their ignored dead letters.
    pub async fn forget_events(
        &self,
        consumer: &str,
        events: &[&NamedEntry],
    ) -> anyhow::Result<()> {
        let names_if = |is_wanted: fn(&NamedEntry) -> bool| {
            let wanted = events.iter().filter(|it| is_wanted(it));
            Vec::from_iter(wanted.map(|it| it.name.as_str()))
        };
        let names = names_if(|it| it.row.is_some());
        if !names.is_empty() {
            let delete = statement!("inbox/unclaim", consumer, names);
            delete.execute(&self.client).await?;
        }
        let names = names_if(|it| it.letter.is_some());
        if !names.is_empty() {
            let delete = statement!("rewind/delete_letters", consumer, names);
            delete.execute(&self.client).await?;
        }
        Ok(())
    }

    pub async fn forget_versions(&self, consumer: &str) -> anyhow::Result<()> {
        let delete = statement!("rewind/forget_versions", consumer);
        delete.execute(&self.client).await
    }

    pub async fn commit(&self) -> anyhow::Result<()> {
        self.client.batch_execute("COMMIT").await.map_err(explain)
    }
}
