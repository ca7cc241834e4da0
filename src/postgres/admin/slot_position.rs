//! Statements with which commands copy a slot, advance it, and find a position for it to reach.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, error::SqlState, types::Type};

use crate::{
    base::error::Exit,
    core::wal::position::Lsn,
    postgres::{
        client::{
            error::explain, quote::literal, server_error::ServerError, tls::Stream as Socket,
        },
        replication::connection::ReplicationConnection,
    },
    stop,
};

/// How often a copy is tried while the slot's reader keeps moving it.
const COPY_ATTEMPTS: u32 = 10;

/// Returns the end of the WAL on disk, which is as far as a walsender can read.
pub async fn flushed_wal_end(client: &Client) -> anyhow::Result<Lsn> {
    let text = "SELECT pg_catalog.pg_current_wal_flush_lsn()::text";
    let row = client.query_typed_one(text, &[]).await.map_err(explain)?;
    Ok(row.try_get::<_, &str>(0)?.parse()?)
}

/// Returns whether WAL was written beyond this position, be it on disk or not.
pub async fn has_wal_beyond(client: &Client, position: Lsn) -> anyhow::Result<bool> {
    let text = format!("SELECT pg_catalog.pg_current_wal_insert_lsn() > '{position}'");
    let row = client.query_typed_one(&text, &[]).await.map_err(explain)?;
    Ok(row.try_get(0)?)
}

/// Returns a position after every transaction that has committed.
///
/// With `synchronous_commit = off` a commit may not be on disk yet, so a message is committed
/// first. That commit waits for no standby, as walpost could be taken for one.
pub async fn after_all_commits(client: &Client, slot: &str) -> anyhow::Result<Lsn> {
    let text = "SELECT pg_catalog.set_config('synchronous_commit', 'local', true),
        pg_catalog.pg_logical_emit_message(true, 'walpost.drain', $1)";
    let emitted = client.query_typed(text, &[(&slot, Type::TEXT)]).await;
    emitted.map_err(explain)?;
    flushed_wal_end(client).await
}

/// Advances a slot. It waits up to `within` for a walsender that is ending to release it.
pub async fn advance(client: &Client, slot: &str, to: Lsn, within: Duration) -> anyhow::Result<()> {
    let text = "SELECT pg_catalog.pg_replication_slot_advance($1, $2::pg_catalog.pg_lsn)";
    let to = to.to_string();
    let values = [(&slot as _, Type::TEXT), (&to as _, Type::TEXT)];
    let deadline = Instant::now() + within;
    loop {
        match client.query_typed(text, &values).await {
            Err(error)
                if error.code() == Some(&SqlState::OBJECT_IN_USE) && Instant::now() < deadline =>
            {
                sleep(Duration::from_millis(100)).await;
            }
            result => return result.map(drop).map_err(explain),
        }
    }
}

/// Drops a temporary copy on the connection that has made it.
pub async fn drop_copy(
    connection: &mut ReplicationConnection<Socket>,
    name: &str,
) -> anyhow::Result<()> {
    let text = format!(
        "SELECT pg_catalog.pg_drop_replication_slot({})",
        literal(name)
    );
    connection.simple_query(&text).await?;
    Ok(())
}

/// Copies a slot and returns the copy's position. A temporary copy ends with its connection.
pub async fn copy(
    connection: &mut ReplicationConnection<Socket>,
    slot: &str,
    name: &str,
    is_temporary: bool,
    plugin: &str,
) -> anyhow::Result<Lsn> {
    let text = format!(
        "SELECT lsn FROM pg_catalog.pg_copy_logical_replication_slot({}, {}, {is_temporary}, {})",
        literal(slot),
        literal(name),
        literal(plugin)
    );
    let mut attempts = 0;
    loop {
        attempts += 1;
        let failure = match connection.simple_query(&text).await {
            Ok(rows) => {
                let position = rows.first().and_then(|row| row.first()?.as_deref());
                return Ok(position.context("the copy has no position")?.parse()?);
            }
            Err(failure) => anyhow::Error::from(failure),
        };
        let error = ServerError::code_of(&failure);
        let is_full = error == Some(SqlState::CONFIGURATION_LIMIT_EXCEEDED);
        // Its reader moved it meanwhile, or a temporary copy is not gone yet.
        let again = is_full || error == Some(SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE);
        if again && attempts < COPY_ATTEMPTS {
            sleep(Duration::from_millis(50)).await;
            continue;
        }
        let fix = if is_full {
            "; the copy needs a free slot: drop an unused slot (`SELECT slot_name, active FROM pg_replication_slots`), or raise \
                 max_replication_slots and restart the server"
        } else {
            ""
        };
        return Err(stop!(
            Exit::of(&failure),
            "cannot copy slot {slot}: {failure:#}{fix}"
        )
        .into());
    }
}
