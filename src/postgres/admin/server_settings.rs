//! The server's settings and our role's rights, as `check` and `init` judge them.

use serde::Deserialize;
use tokio_postgres::{Client, types::Type};

use crate::postgres::{
    client::{
        conninfo::ConnInfo,
        error::explain,
        script::sql_file,
        sql::{self, FromJson},
    },
    slot::facts::Names,
};

/// Follows an `ALTER SYSTEM` in advice: managed servers refuse it, and Patroni overrides some settings.
pub const WITHOUT_ALTER_SYSTEM: &str = "on a managed server change the provider's parameter instead, and under Patroni use `patronictl edit-config`";

#[derive(Clone, Debug, Deserialize)]
pub struct ServerSettings {
    pub wal_level: String,
    pub max_replication_slots: i64,
    /// Those that are there.
    pub slots: i64,
    /// In milliseconds; 0: none.
    pub wal_sender_timeout: i64,
    /// The connection's `options` set it.
    pub is_sender_timeout_ours: bool,
    /// What every role may write messages into the log with.
    pub public_messages: Vec<String>,
    /// Of the outbox tables that exist.
    pub changes: Vec<TableChanges>,
    /// By table; flags and statuses first.
    pub moving: Vec<PartitionKey>,
    /// This role may create schemas and publications in the database.
    pub creates: bool,
    /// Of schema `walpost`.
    pub schema_owner: Option<String>,
    /// This role may create tables in schema `walpost`; `None`: there is no such schema.
    pub schema: Option<bool>,
    /// Of the outbox tables that exist.
    pub owners: Vec<Owner>,
    /// Tables of schema `walpost` that this role may not read and write.
    pub denied: Vec<String>,
    /// Tables whose updates and deletes are refused because of the publication; the first twenty.
    pub keyless: Vec<String>,
}

/// What the server's statistics count for an outbox table. Changes that were rolled back count too.
#[derive(Clone, Debug, Deserialize)]
pub struct TableChanges {
    /// The outbox table's place in `Names`.
    pub table: usize,
    pub updated_rows: u64,
    pub deleted_rows: u64,
}

/// A role that owns an outbox table.
#[derive(Clone, Debug, Deserialize)]
pub struct Owner {
    pub name: String,
    /// Our own role has its rights.
    pub is_us: bool,
    /// It may create publications in the database.
    pub creates: bool,
}

/// A column that chooses a row's partition and may change: a flag or a status, one of a list of values, or one that
/// can be filled later.
#[derive(Clone, Debug, Deserialize)]
pub struct PartitionKey {
    /// The outbox table's place in `Names`.
    pub table: usize,
    pub column: String,
    pub is_status: bool,
}

impl ServerSettings {
    pub async fn query(
        client: &Client,
        names: &Names,
    ) -> Result<ServerSettings, tokio_postgres::Error> {
        let text = sql_file!("server-settings");
        let (schemas, tables) = names.schemas_and_tables();
        let rows = client
            .query_typed(
                text,
                &[
                    (&names.publication, Type::TEXT),
                    (&schemas, Type::TEXT_ARRAY),
                    (&tables, Type::TEXT_ARRAY),
                ],
            )
            .await?;
        rows[0]
            .try_get(0)
            .map(|FromJson(server_settings)| server_settings)
    }
}

/// The role of a session, and the server's `wal_level`.
pub struct Session {
    pub role: String,
    pub wal_level: String,
}

impl Session {
    pub async fn query(client: &Client) -> anyhow::Result<Session> {
        let text = "SELECT current_user::text, pg_catalog.current_setting('wal_level')";
        let row = client.query_typed_one(text, &[]).await.map_err(explain)?;
        Ok(Session {
            role: row.try_get(0)?,
            wal_level: row.try_get(1)?,
        })
    }
}

/// Returns the time zone that the database gives to a session which asks for none.
pub async fn default_time_zone(info: &ConnInfo, application: &str) -> anyhow::Result<String> {
    let client = sql::connect(&info.keeping_time_zone(), application).await?;
    let text = "SELECT pg_catalog.current_setting('TimeZone')";
    Ok(client.query_typed_one(text, &[]).await?.try_get(0)?)
}
