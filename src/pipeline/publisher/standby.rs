//! Waits, as a standby, while another process holds the locks or reads the slot.

use std::time::{Duration, Instant};

use tokio_postgres::error::SqlState;
use tracing::{info, warn};

use super::slot::SlotKeeper;
use crate::{
    base::error::Failure,
    core::wal::position::Lsn,
    observe::snapshot::Role,
    postgres::{
        client::server_error::ServerError,
        replication::session::ReplicationSession,
        slot::{
            hand_over,
            publisher_lock::{PublisherLock, TableLock},
            shards::{self, Peers},
        },
    },
};

/// The time between two attempts to take a lock or the slot.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a standby checks the slot, to keep its status current and to notice a lost slot.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The time between two warnings that the slot has no reader and so retains WAL.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Takes the locks of the slot and of its tables. Tables are locked in the order of their OIDs, so
/// that two publishers with tables in common do not keep each other out.
pub async fn take_locks(
    slot: &mut SlotKeeper,
    session: &mut ReplicationSession,
    mut table_oids: Vec<u32>,
) -> Result<(), Failure> {
    take_slot_lock(slot, session).await?;
    table_oids.sort_unstable();
    let (mut wait, mut last) = (Wait::new(), String::new());
    while let Some(reason) = try_tables(slot, session, &table_oids).await? {
        // A change of the number of shards has several steps, and the log names the next one.
        if reason != last {
            wait.warn_again();
        }
        wait.check_if_due(slot).await?;
        let name = &slot.names().slot;
        let text = format!("{reason}; slot {name} is not read meanwhile and retains WAL");
        wait.pause(slot, text, Reader::Nobody).await;
        last = reason;
    }
    Ok(())
}

async fn take_slot_lock(
    slot: &mut SlotKeeper,
    session: &mut ReplicationSession,
) -> Result<(), Failure> {
    let lock = PublisherLock::of_slot(&slot.names().slot);
    let mut wait = Wait::new();
    while !lock.try_take(session).await? {
        wait.check_if_due(slot).await?;
        let (holder, is_publisher) = match describe_reader(slot) {
            Some(reader) => (reader, true),
            None => lock.holder(session).await?,
        };
        let reason = format!("slot {} is held by {holder}", slot.names().slot);
        let reader = if is_publisher {
            slot.note_other_publisher();
            Reader::Publisher
        } else {
            Reader::Nobody
        };
        wait.pause(slot, reason, reader).await;
    }
    Ok(())
}

/// Takes the locks of all tables, or returns the reason to wait and keeps none: a publisher with
/// another number of shards may have to run first.
async fn try_tables(
    slot: &SlotKeeper,
    session: &mut ReplicationSession,
    table_oids: &[u32],
) -> Result<Option<String>, Failure> {
    let names = slot.names();
    let (mut taken, mut tables) = (Vec::new(), Vec::new());
    let mut reason = None;
    for &oid in table_oids {
        let lock = TableLock::new(oid, &names.group, shards::own_shard(names));
        if let Err(holder) = lock.try_take(session).await? {
            reason = Some(format!(
                "table {} is published by another walpost with another slot ({holder}) and the same `postgres.group`",
                names.listed()
            ));
            break;
        }
        taken.push(lock);
    }
    if reason.is_none() {
        let slots = hand_over::slots(session, names).await?;
        tables.extend(table_oids.iter().map(|&oid| slots.of_table(oid)));
        reason = hand_over::take_turn(session, names, &tables).await?;
    }
    if reason.is_some() {
        for lock in &taken {
            lock.release(session).await?;
        }
    } else if let Some((what, fix)) = tables.iter().find_map(Peers::missing_shards) {
        warn!("{what}: {fix}");
    }
    Ok(reason)
}

/// Starts replication once the slot is inactive. An active slot belongs to another program, or to
/// a dead connection that the server has not noticed yet. Neither is terminated.
pub async fn start_replication(
    slot: &mut SlotKeeper,
    session: &mut ReplicationSession,
    start: Lsn,
) -> Result<(), Failure> {
    let mut wait = Wait::new();
    loop {
        let names = slot.names();
        let error = match session
            .start_replication(&names.slot, &names.publication, start)
            .await
        {
            Err(Failure::Transient(error))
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
        wait.pause(slot, reason, Reader::Unknown).await;
        wait.check_if_due(slot).await?;
    }
}

/// Describes the session that was reading the slot at the last check.
fn describe_reader(slot: &SlotKeeper) -> Option<String> {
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

/// The process that reads the slot while this one waits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// Another publisher, which is the normal case for a standby.
    Publisher,
    /// Another program, or a dead connection.
    Unknown,
    Nobody,
}

/// The timers of one wait for a lock or for the slot.
struct Wait {
    checked_at: Instant,
    logged_at: Option<Instant>,
}

impl Wait {
    fn new() -> Self {
        Wait {
            checked_at: Instant::now(),
            logged_at: None,
        }
    }

    fn warn_again(&mut self) {
        self.logged_at = None;
    }

    async fn check_if_due(&mut self, slot: &mut SlotKeeper) -> Result<(), Failure> {
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.checked_at = Instant::now();
            slot.check().await?;
        }
        Ok(())
    }

    /// Reports the reason and sleeps until the next attempt. The warning is repeated only while
    /// nobody reads the slot, because only then does WAL pile up.
    async fn pause(&mut self, slot: &SlotKeeper, reason: String, reader: Reader) {
        slot.state().set_role(Role::Standby, Some(reason.clone()));
        let is_due = |at: Instant| reader == Reader::Nobody && at.elapsed() >= WARN_INTERVAL;
        if self.logged_at.is_none_or(is_due) {
            if reader == Reader::Publisher {
                info!("standby: {reason}");
            } else {
                warn!("standby: {reason}");
            }
            self.logged_at = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
