//! The monitor's statements that change no row of `walpost.slot`, and its handling of other sessions' locks.
//!
//! The publisher sends records only while its checks succeed, so nothing here waits long for a lock.

use tokio_postgres::{Client, error::SqlState, types::Type};

use crate::{
    base::error::Failure,
    core::{ledger::ConfirmedLsn, wal::xid_snapshot::XidSnapshot},
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::of_statement,
            script::{script, sql_file},
        },
        slot::horizon,
    },
};

/// Classifies the error of a statement. A missing privilege is fatal, and every other error is transient.
pub(super) fn check_failure(error: tokio_postgres::Error, info: &ConnInfo) -> Failure {
    of_statement(error, "check the slot", info)
}

/// Makes the statements fail if they wait more than a moment for a lock. The server runs the whole text
/// as one transaction, so the setting ends with it.
pub(super) fn with_lock_timeout(statements: &str) -> String {
    format!("SET LOCAL lock_timeout = '100ms'; {statements}")
}

/// Returns whether a statement has waited too long for another session's lock.
pub(super) fn is_lock_timeout(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
}

/// Treats a write that met a lock as done. A later check repeats it, or it can be spared.
pub(super) fn ignore_lock_timeout(
    done: Result<(), tokio_postgres::Error>,
) -> Result<(), tokio_postgres::Error> {
    match done {
        Err(error) if is_lock_timeout(&error) => Ok(()),
        done => done,
    }
}

/// Records the present end of the WAL with its oldest open transaction, and prunes older such records.
pub(super) async fn write_horizon(client: &Client) -> Result<(), tokio_postgres::Error> {
    let write = horizon::write_sql(client, &[]).await;
    let doubtful = sql_file!("doubtful/prune");
    let write = format!("{write}; {};\n{doubtful}", horizon::prune());
    client.batch_execute(&with_lock_timeout(&write)).await
}

/// Reads which transactions have finished.
pub(super) async fn current_snapshot(client: &Client) -> anyhow::Result<XidSnapshot> {
    let text = sql_file!("slot/current_snapshot");
    let row = client.query_typed_one(text, &[]).await?;
    Ok(row.try_get::<_, &str>("snapshot")?.parse()?)
}

/// Names the other sessions that hold locks on the slot's tables, if the role may see them.
pub(super) async fn lock_holders(client: &Client) -> String {
    let text = sql_file!("slot/lock_holders");
    let row = client.query_typed_one(text, &[]).await;
    let pids = row.and_then(|row| row.try_get("pids"));
    pids.unwrap_or_else(|_| "another session".into())
}

/// Advances the slot by SQL, if it is still ours and no process reads it.
pub(super) async fn advance(
    client: &Client,
    slot: &str,
    epoch: i64,
    to: ConfirmedLsn,
) -> Result<(), tokio_postgres::Error> {
    let script = script!("slot/advance", slot = slot, epoch = epoch, to = to.lsn());
    script.run(client).await.map(drop)
}

/// Cancels the waits of this slot's own commits for a synchronous standby. Such a commit is done on
/// this server, but keeps its locks while it waits. The slot waits for the standbys by itself.
pub(super) async fn cancel_waits_for_standby(
    client: &Client,
    slot: &str,
) -> Result<(), tokio_postgres::Error> {
    let text = "SELECT pg_catalog.pg_cancel_backend(pid) FROM pg_catalog.pg_stat_activity
        WHERE wait_event = 'SyncRep' AND usename = current_user AND application_name = $1 AND pid <> pg_catalog.pg_backend_pid()";
    let application = format!("walpost:{slot}");
    client
        .query_typed(text, &[(&application, Type::TEXT)])
        .await
        .map(drop)
}
