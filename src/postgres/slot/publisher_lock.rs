//! The advisory locks that admit one publisher at a time to a slot and to a table.
//!
//! They are taken on the replication connection, so they end exactly when its stream does.

use super::lock;
use crate::{error::Failure, postgres::replication::session::ReplicationSession};

pub struct PublisherLock {
    /// The two keys, as SQL.
    keys: String,
}

impl PublisherLock {
    pub fn of_slot(slot: &str) -> Self {
        let keys = lock::of_slot(slot);
        PublisherLock { keys }
    }

    pub fn of_table(oid: u32) -> Self {
        // Keys are signed, so an OID above 2^31 wraps around.
        let keys = format!("pg_catalog.hashtext('walpost'), {}", oid.cast_signed());
        PublisherLock { keys }
    }

    /// Takes the lock if it is free. Waiting inside the server would hold back VACUUM.
    pub async fn try_take(&self, session: &mut ReplicationSession) -> Result<bool, Failure> {
        let sql = format!("SELECT pg_catalog.pg_try_advisory_lock({})", self.keys);
        let rows = session.query(&sql).await?;
        Ok(rows.first().and_then(|row| row.first()?.as_deref()) == Some("t"))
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

/// Releases all locks of the session. Closing it would too, but the server may notice that late.
pub async fn release_all(session: &mut ReplicationSession) -> Result<(), Failure> {
    let sql = "SELECT pg_catalog.pg_advisory_unlock_all()";
    session.query(sql).await.map(drop)
}
