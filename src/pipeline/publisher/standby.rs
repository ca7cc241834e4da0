//! Waits, as a standby, while another process holds the locks or reads the slot.

use std::time::{Duration, Instant};

use tokio_postgres::error::SqlState;
use tracing::warn;

use super::slot::Slot;
use crate::{
    error::Failure,
    observe::snapshot::Role,
    postgres::{
        client::server_error::ServerError, replication::session::ReplicationSession,
        slot::publisher_lock::PublisherLock,
    },
};

/// The time between two attempts to take a lock or the slot.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a standby checks the slot, to keep its status current and to notice a lost slot.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The time between two warnings that the slot has no reader and so retains WAL.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Takes the locks of the slot and of its tables. Tables are locked in the order of their OIDs, so
/// that two publishers with tables in common cannot deadlock.
pub async fn take_locks(
    slot: &mut Slot,
    session: &mut ReplicationSession,
    mut table_oids: Vec<u32>,
) -> Result<(), Failure> {
    take_slot_lock(slot, session).await?;
    table_oids.sort_unstable();
    for oid in table_oids {
        take_table_lock(slot, session, oid).await?;
    }
    Ok(())
}

async fn take_slot_lock(slot: &mut Slot, session: &mut ReplicationSession) -> Result<(), Failure> {
    let lock = PublisherLock::of_slot(&slot.names().slot);
    let mut wait = Wait::new();
    while !lock.try_take(session).await? {
        wait.check_if_due(slot).await?;
        let (holder, is_publisher) = match describe_reader(slot) {
            Some(reader) => (reader, true),
            None => lock.holder(session).await?,
        };
        let reason = format!("slot {} is held by {holder}", slot.names().slot);
        wait.pause(slot, reason, !is_publisher).await;
    }
    Ok(())
}

async fn take_table_lock(
    slot: &mut Slot,
    session: &mut ReplicationSession,
    oid: u32,
) -> Result<(), Failure> {
    let lock = PublisherLock::of_table(oid);
    let mut wait = Wait::new();
    while !lock.try_take(session).await? {
        wait.check_if_due(slot).await?;
        let (holder, _) = lock.holder(session).await?;
        let names = slot.names();
        let reason = format!(
            "table {} is published by another walpost with another slot ({holder}); slot {} is not read meanwhile and retains WAL",
            names.listed(),
            names.slot
        );
        wait.pause(slot, reason, true).await;
    }
    Ok(())
}

/// Starts replication once the slot is inactive. An active slot belongs to another program, or to
/// a dead connection that the server has not noticed yet. Neither is terminated.
pub async fn start_replication(
    slot: &mut Slot,
    session: &mut ReplicationSession,
) -> Result<(), Failure> {
    let mut wait = Wait::new();
    loop {
        let names = slot.names();
        let error = match session
            .start_replication(&names.slot, &names.publication)
            .await
        {
            Err(Failure::Passing(error))
                if ServerError::code_of(&error) == Some(SqlState::OBJECT_IN_USE) =>
            {
                error
            }
            result => return result,
        };
        let reason = match describe_reader(slot) {
            Some(reader) => format!("slot {} is held by {reader}", names.slot),
            None => format!("{error:#}"),
        };
        wait.pause(slot, reason, false).await;
        wait.check_if_due(slot).await?;
    }
}

/// Describes the session that was reading the slot at the last check.
fn describe_reader(slot: &Slot) -> Option<String> {
    let holder = slot.last_facts()?.holder?;
    let since = holder
        .since
        .map_or(String::new(), |since| format!(" since {since}"));
    Some(format!(
        "pid {} ({}, client {}){since}",
        holder.pid,
        holder
            .application
            .as_deref()
            .unwrap_or("unknown application"),
        holder.client.as_deref().unwrap_or("local or hidden"),
    ))
}

/// The timers of one wait for a lock or for the slot.
struct Wait {
    checked_at: Instant,
    warned_at: Option<Instant>,
}

impl Wait {
    fn new() -> Self {
        Wait {
            checked_at: Instant::now(),
            warned_at: None,
        }
    }

    async fn check_if_due(&mut self, slot: &mut Slot) -> Result<(), Failure> {
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.checked_at = Instant::now();
            slot.check().await?;
        }
        Ok(())
    }

    /// Reports the reason and sleeps until the next attempt. The warning is repeated only while
    /// the slot `is_unread`, because only then does WAL pile up.
    async fn pause(&mut self, slot: &Slot, reason: String, is_unread: bool) {
        let is_due = |at: Instant| is_unread && at.elapsed() >= WARN_INTERVAL;
        if self.warned_at.is_none_or(is_due) {
            warn!("standby: {reason}");
            self.warned_at = Some(Instant::now());
        }
        slot.state().set_role(Role::Standby, Some(reason));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
