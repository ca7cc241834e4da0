//! The statements of the monitor's connection that change no row of `walpost.slot`: notifications of
//! take-overs, horizons, and the handling of other sessions' locks.
//!
//! Sending depends on this connection's checks, so nothing here waits long for a lock.

use tokio_postgres::{Client, Notification, error::SqlState, types::Type};

use crate::{
    core::ledger::ConfirmedLsn,
    postgres::{
        client::{
            quote::literal,
            script::{script, sql_file},
        },
        slot::horizon,
    },
};

/// Each take-over in this database is announced here: slot and epoch, with a blank in between.
const CHANNEL: &str = "walpost.slot";

/// Subscribes to the announcements of take-overs.
pub(super) async fn listen(client: &Client) -> Result<(), tokio_postgres::Error> {
    let listening = client.batch_execute(&format!("LISTEN \"{CHANNEL}\"")).await;
    match listening {
        // A standby in recovery takes no listeners, and has no publishers.
        Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => Ok(()),
        other => other,
    }
}

/// Returns the epoch that a notification announces for this slot. Any role can send one.
pub(super) fn heard(notification: &Notification, slot: &str) -> Option<i64> {
    let (of, epoch) = notification.payload().rsplit_once(' ')?;
    (notification.channel() == CHANNEL && of == slot)
        .then(|| epoch.parse().ok())
        .flatten()
}

/// Announces a take-over in a transaction of its own, and only if that is possible at once. A commit
/// with a notification waits for every other such commit of the server, which may wait for a standby.
/// A publisher that misses it finds out by its next check.
pub(super) async fn notify(
    client: &Client,
    slot: &str,
    epoch: i64,
) -> Result<(), tokio_postgres::Error> {
    let payload = literal(&format!("{slot} {epoch}"));
    let notify = format!("SELECT pg_catalog.pg_notify('{CHANNEL}', {payload})");
    unless_locked(client.batch_execute(&soon(&notify)).await)
}

/// Waits for locks of others for a moment only. Several statements at once are one transaction.
fn soon(statements: &str) -> String {
    format!("SET LOCAL lock_timeout = '100ms'; {statements}")
}

/// Returns whether a statement has waited too long for another session's lock.
pub(super) fn is_locked(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
}

/// Leaves a write that met a lock to the next check.
pub(super) fn unless_locked(
    done: Result<(), tokio_postgres::Error>,
) -> Result<(), tokio_postgres::Error> {
    match done {
        Err(error) if is_locked(&error) => Ok(()),
        done => done,
    }
}

pub(super) async fn write_horizon(client: &Client) -> Result<(), tokio_postgres::Error> {
    let write = horizon::write_sql(client, &[]).await;
    let write = format!("{write}; {}", horizon::prune());
    client.batch_execute(&soon(&write)).await
}

/// Names the other sessions that hold locks on the slot's tables, if the role may see them.
pub(super) async fn holders(client: &Client) -> String {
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
pub(super) async fn end_waits(client: &Client, slot: &str) -> Result<(), tokio_postgres::Error> {
    let text = "SELECT pg_catalog.pg_cancel_backend(pid) FROM pg_catalog.pg_stat_activity
        WHERE wait_event = 'SyncRep' AND usename = current_user AND application_name = $1 AND pid <> pg_catalog.pg_backend_pid()";
    let application = format!("walpost:{slot}");
    client
        .query_typed(text, &[(&application, Type::TEXT)])
        .await
        .map(drop)
}
