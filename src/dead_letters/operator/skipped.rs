//! A transaction that `walpost skip` passes is written down as a closed dead letter: there is nothing in it to be sent.

use serde_json::Value;
use tokio_postgres::{Client, types::Type};

use crate::{core::wal::position::Lsn, postgres::client::error::explain};

pub struct Skipped<'a> {
    pub slot: &'a str,
    /// Where the transaction commits.
    pub at: Lsn,
    /// Where the slot will stand.
    pub behind: Lsn,
    pub sqlstate: &'a str,
    pub error: &'a str,
    /// For the audit log.
    pub detail: Value,
}

/// The epoch rises because the slot will move: a publisher that waits to connect again does not take the new position for
/// another reader's.
const WRITE: &str = "WITH letter AS (INSERT INTO walpost.dead_letter (slot, life, outbox, position_lsn, position_ordinal, status, error_class, error_code,
      error_text, first_failed_at, last_failed_at, acted_by, acted_at)
    SELECT slot, life, '', $4::pg_catalog.pg_lsn, 0, 'ignored', 'skipped', $5, $6, pg_catalog.now(), pg_catalog.now(), session_user, pg_catalog.now()
    FROM walpost.slot WHERE slot = $1
    ON CONFLICT (slot, life, position_lsn, position_ordinal) DO UPDATE SET last_failed_at = pg_catalog.now() RETURNING id),
  entry AS (INSERT INTO walpost.audit_log (verb, dead_letter_id, detail) SELECT 'skip', id, $2::text::jsonb FROM letter)
    UPDATE walpost.slot SET epoch = epoch + 1, reserved_lsn = $3::pg_catalog.pg_lsn, updated_at = pg_catalog.now()
    WHERE slot = $1";

impl Skipped<'_> {
    pub async fn write(&self, client: &Client) -> anyhow::Result<()> {
        let values = [
            (&self.slot as _, Type::TEXT),
            (&self.detail.to_string() as _, Type::TEXT),
            (&self.behind.to_string() as _, Type::TEXT),
            (&self.at.to_string() as _, Type::TEXT),
            (&self.sqlstate as _, Type::TEXT),
            (&self.error as _, Type::TEXT),
        ];
        let written = client.query_typed(WRITE, &values).await;
        written.map(drop).map_err(|error| {
            explain(error).context("cannot write to walpost.dead_letter and walpost.audit_log")
        })
    }
}
