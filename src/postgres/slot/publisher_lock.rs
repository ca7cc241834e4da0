//! The advisory locks that admit one publisher at a time to a slot, and within a [`group`] to a
//! table or to each of its shards.
//!
//! They are taken on the replication connection, so they end exactly when its stream does.

use super::group;
use crate::{
    base::error::Failure,
    config::Shard,
    postgres::{lock, replication::session::ReplicationSession},
};

pub struct PublisherLock {
    /// The two keys, as SQL.
    keys: String,
}

impl PublisherLock {
    pub fn of_slot(slot: &str) -> Self {
        let keys = lock::of_slot(slot);
        PublisherLock { keys }
    }

    fn of_table(key: u32) -> Self {
        // Keys are signed, so one above 2^31 wraps around.
        let keys = format!("pg_catalog.hashtext('walpost'), {}", key.cast_signed());
        PublisherLock { keys }
    }

    /// Takes the lock if it is free. Waiting inside the server would hold back VACUUM.
    pub async fn try_take(&self, session: &mut ReplicationSession) -> Result<bool, Failure> {
        call(session, "pg_try_advisory_lock", &self.keys).await
    }

    /// Describes the session that holds the lock, and returns whether it has our role.
    pub async fn holder(
        &self,
        session: &mut ReplicationSession,
    ) -> Result<(String, bool), Failure> {
        session
            .run(async |connection| lock::read_holder(connection, &self.keys).await)
            .await
    }
}

/// The first key of a shard's lock is this, plus [`Shard::MOST`] times the count, plus the number
/// from 0.
const FIRST_SHARD_KEY: u32 = 0x7770_0000;

/// The locks of a table for a publisher with or without a shard.
///
/// One without a shard has the table's lock alone. Shards share it, and each has a lock of its own,
/// whose key shows the others how many shards it expects.
pub struct TableLock {
    /// The second key of each lock, which stands for the table and the group.
    table: u32,
    shard: Option<Shard>,
}

impl TableLock {
    pub fn new(oid: u32, group: &str, shard: Option<Shard>) -> Self {
        let table = group::lock_key(group, oid);
        TableLock { table, shard }
    }

    /// Takes the locks, or describes the session that prevents it and keeps none.
    pub async fn try_take(
        &self,
        session: &mut ReplicationSession,
    ) -> Result<Result<(), String>, Failure> {
        let table = PublisherLock::of_table(self.table);
        let Some(shard) = self.shard else {
            if table.try_take(session).await? {
                return Ok(Ok(()));
            }
            return Ok(Err(table.holder(session).await?.0));
        };
        if !call(session, "pg_try_advisory_lock_shared", &table.keys).await? {
            return Ok(Err(table.holder(session).await?.0));
        }
        let own = self.of_shard(shard_key(shard));
        let rival = if own.try_take(session).await? {
            // After our own lock, so that of two publishers that start at once one sees the other.
            let Some(key) = self.key_of_other_count(session, shard).await? else {
                return Ok(Ok(()));
            };
            call(session, "pg_advisory_unlock", &own.keys).await?;
            self.of_shard(key)
        } else {
            own
        };
        call(session, "pg_advisory_unlock_shared", &table.keys).await?;
        Ok(Err(rival.holder(session).await?.0))
    }

    /// Releases what [`TableLock::try_take`] took.
    pub async fn release(&self, session: &mut ReplicationSession) -> Result<(), Failure> {
        let table = PublisherLock::of_table(self.table);
        let Some(shard) = self.shard else {
            return call(session, "pg_advisory_unlock", &table.keys)
                .await
                .map(drop);
        };
        let own = self.of_shard(shard_key(shard));
        call(session, "pg_advisory_unlock", &own.keys).await?;
        call(session, "pg_advisory_unlock_shared", &table.keys)
            .await
            .map(drop)
    }

    fn of_shard(&self, key: u32) -> PublisherLock {
        let keys = format!("{key}, {}", self.table.cast_signed());
        PublisherLock { keys }
    }

    /// Returns the first key of a lock that a shard of another count holds on the table.
    async fn key_of_other_count(
        &self,
        session: &mut ReplicationSession,
        shard: Shard,
    ) -> Result<Option<u32>, Failure> {
        let (most, count, table) = (u32::from(Shard::MOST), shard.count(), self.table);
        let sql = format!(
            "SELECT classid FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND granted AND objid = '{table}' AND objsubid = 2
               AND (classid::bigint - {FIRST_SHARD_KEY}) / {most} BETWEEN 2 AND {most} AND (classid::bigint - {FIRST_SHARD_KEY}) / {most} <> {count}
               AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) LIMIT 1"
        );
        let rows = session.query(&sql).await?;
        let key = rows.first().and_then(|row| row.first()?.as_deref());
        Ok(key.and_then(|key| key.parse().ok()))
    }
}

fn shard_key(shard: Shard) -> u32 {
    FIRST_SHARD_KEY
        + u32::from(Shard::MOST) * u32::from(shard.count())
        + u32::from(shard.number() - 1)
}

/// Calls one of the server's functions for advisory locks, and returns its result.
async fn call(
    session: &mut ReplicationSession,
    function: &str,
    keys: &str,
) -> Result<bool, Failure> {
    let sql = format!("SELECT pg_catalog.{function}({keys})");
    let rows = session.query(&sql).await?;
    Ok(rows.first().and_then(|row| row.first()?.as_deref()) == Some("t"))
}

/// Releases all locks of the session. Closing it would too, but the server may notice that late.
pub async fn release_all(session: &mut ReplicationSession) -> Result<(), Failure> {
    let sql = "SELECT pg_catalog.pg_advisory_unlock_all()";
    session.query(sql).await.map(drop)
}
