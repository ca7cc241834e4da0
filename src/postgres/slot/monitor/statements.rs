//! What the side connection writes, and what it listens to.

use tokio_postgres::{Client, Notification, SimpleQueryMessage, error::SqlState, types::Type};

use super::StreamEnd;
use crate::{
    core::{Note, ledger::ConfirmedLsn, wal::position::Lsn},
    postgres::{
        client::quote::literal,
        slot::{
            facts::{SlotBookkeeping, SlotFacts},
            health::MISSED_AFTER,
            horizon::{self, PendingHorizon},
            position,
            timeline::TIMELINE,
        },
    },
};

/// Where every take-over of this database is told: slot and epoch, with a blank in between.
const CHANNEL: &str = "walpost.slot";

/// Hears of take-overs from now on.
pub(super) async fn listen(client: &Client) -> Result<(), tokio_postgres::Error> {
    let listening = client.batch_execute(&format!("LISTEN \"{CHANNEL}\"")).await;
    match listening {
        // A standby in recovery takes no listeners, and has no publishers.
        Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => Ok(()),
        other => other,
    }
}

/// The epoch in a take-over notification. Any role can send one.
pub(super) fn heard(notification: &Notification, slot: &str) -> Option<i64> {
    let (of, epoch) = notification.payload().rsplit_once(' ')?;
    (notification.channel() == CHANNEL && of == slot)
        .then(|| epoch.parse().ok())
        .flatten()
}

/// What a take-over records.
#[derive(Clone, Debug)]
pub struct Claim {
    /// Where the stream begins.
    pub stands: Lsn,
    /// The epoch that was seen last.
    pub after: i64,
    /// Column `outboxes`, as JSON.
    pub outboxes: String,
    pub takes_messages: bool,
    /// The settled position can be noted in an unlogged sequence.
    pub may_note: bool,
    pub is_exactly_once: bool,
}

/// Nothing beyond where the slot stands is ours yet: the stream may have to wait for another reader,
/// and what that one confirms must show. Checks raise the reserve once the stream is open. `None`: the
/// epoch is not the one that was seen last, so somebody else was faster.
pub(super) async fn take_over(
    client: &Client,
    slot: &str,
    claim: &Claim,
) -> Result<Option<i64>, tokio_postgres::Error> {
    let Claim {
        stands,
        after,
        takes_messages,
        ..
    } = claim;
    let (name, sequence) = (literal(slot), position::sequence(slot));
    let (outboxes, bytes) = (literal(&claim.outboxes), stands.bytes());
    let notes = if claim.may_note {
        format!(
            "noted_in = '{sequence}', noted_timeline = {TIMELINE},
             noted_epoch = CASE WHEN pg_catalog.setval('{sequence}', {bytes}) IS NOT NULL THEN epoch + 1 END"
        )
    } else {
        "noted_epoch = NULL".into()
    };
    let mode = if claim.is_exactly_once {
        " once_epochs = coalesce(once_epochs, 0) + 1, last_once_epoch = epoch + 1,"
    } else {
        ""
    };
    // The lock first: it waits for the transactions that a predecessor began with proof of its epoch.
    let text = format!(
        "SELECT FROM walpost.slot WHERE slot = {name} FOR UPDATE;
         WITH line AS (INSERT INTO walpost.timeline AS t (slot, timeline) SELECT slot, {TIMELINE} FROM walpost.slot
             WHERE slot = {name} AND epoch = {after}
           ON CONFLICT (slot) DO UPDATE SET timeline = excluded.timeline WHERE t.timeline <> excluded.timeline)
         UPDATE walpost.slot SET epoch = epoch + 1, updated_at = pg_catalog.now(),
           holder = pg_catalog.current_setting('application_name'), outboxes = {outboxes}, takes_messages = {takes_messages},
           reserved_lsn = '{stands}', {notes},{mode}
           -- What comes behind it comes again: should the slot be lost meanwhile, that begins here.
           confirmed_lsn = CASE WHEN confirmed_lsn > '{stands}' THEN '{stands}' ELSE confirmed_lsn END
         WHERE slot = {name} AND epoch = {after} RETURNING epoch"
    );
    let mut epoch = None;
    for message in client.simple_query(&text).await? {
        if let SimpleQueryMessage::Row(row) = message
            && let Ok(Some(taken)) = row.try_get(0)
        {
            epoch = taken.parse().ok();
        }
    }
    if let Some(epoch) = epoch {
        notify(client, slot, epoch).await?;
        unless_locked(write_horizon(client).await)?;
    }
    Ok(epoch)
}

/// In a transaction of its own, and only if that is possible at once: a commit with a notification waits
/// for every other one of the whole server, which may wait for a standby. Who misses it finds out by its
/// next check.
async fn notify(client: &Client, slot: &str, epoch: i64) -> Result<(), tokio_postgres::Error> {
    let payload = literal(&format!("{slot} {epoch}"));
    let notify = format!("SELECT pg_catalog.pg_notify('{CHANNEL}', {payload})");
    unless_locked(client.batch_execute(&soon(&notify)).await)
}

/// Waits for locks of others for a moment only. Several statements at once are one transaction.
fn soon(statements: &str) -> String {
    format!("SET LOCAL lock_timeout = '100ms'; {statements}")
}

/// Somebody else's lock was waited for too long.
pub(super) fn is_locked(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
}

fn unless_locked(done: Result<(), tokio_postgres::Error>) -> Result<(), tokio_postgres::Error> {
    match done {
        Err(error) if is_locked(&error) => Ok(()),
        done => done,
    }
}

async fn write_horizon(client: &Client) -> Result<(), tokio_postgres::Error> {
    let write = horizon::write_sql(client, &[]).await;
    let write = format!("{write}; {}", horizon::prune());
    client.batch_execute(&soon(&write)).await
}

/// Notes the settled position, which writes no WAL and takes no lock of a row. It never lowers the
/// note: a sequence has no transactions, so the statement of a superseded publisher may come late.
pub(super) async fn note_settled(
    client: &Client,
    slot: &str,
    epoch: i64,
    settled: Lsn,
) -> Result<(), tokio_postgres::Error> {
    let text = "SELECT pg_catalog.setval(pg_catalog.to_regclass(noted_in), greatest($3, pg_catalog.pg_sequence_last_value(pg_catalog.to_regclass(noted_in))))
        FROM walpost.slot WHERE slot = $1 AND epoch = $2 AND noted_epoch = $2";
    let bytes = settled.bytes().cast_signed();
    let values = [
        (&slot as _, Type::TEXT),
        (&epoch as _, Type::INT8),
        (&bytes as _, Type::INT8),
    ];
    client.query_typed(text, &values).await.map(drop)
}

/// Lowers the reserve of a slot that is lost, unless the row has changed since `seen` was read. While
/// the row is locked, this is left to the next check.
pub(super) async fn record_loss(
    client: &Client,
    slot: &str,
    seen: &SlotBookkeeping,
    reserve: Lsn,
) -> Result<(), tokio_postgres::Error> {
    let (Some(epoch), Some(was)) = (seen.epoch, seen.reserved_lsn) else {
        return Ok(());
    };
    let text = format!(
        "UPDATE walpost.slot SET reserved_lsn = '{reserve}' WHERE slot = {} AND epoch = {epoch} AND reserved_lsn = '{was}'",
        literal(slot)
    );
    unless_locked(client.batch_execute(&soon(&text)).await)
}

/// Lowers the reserve on a server that may not be that of the stream. Unlike progress, an upper
/// bound of what was confirmed holds there too. After a promotion another publisher may have our
/// epoch, but not our timeline.
pub(super) async fn lower_reserve(
    client: &Client,
    slot: &str,
    end: StreamEnd,
) -> Result<(), tokio_postgres::Error> {
    let StreamEnd {
        epoch,
        timeline,
        confirmed,
    } = end;
    let text = format!(
        "UPDATE walpost.slot s SET reserved_lsn = '{confirmed}' FROM walpost.timeline t
         WHERE s.slot = {} AND t.slot = s.slot AND s.epoch = {epoch} AND t.timeline = {timeline} AND s.reserved_lsn > '{confirmed}'",
        literal(slot)
    );
    client.batch_execute(&text).await
}

/// Writes nothing when there is nothing to write. Fails where it would have to wait for a lock.
pub(super) async fn write(
    client: &Client,
    slot: &str,
    note: &Note,
) -> Result<(), tokio_postgres::Error> {
    let mut columns = Vec::new();
    if let Some(progress) = &note.progress {
        columns.push(format!("confirmed_lsn = '{}'", progress.confirmed));
        // PostgreSQL's clock starts in 2000.
        columns.extend(progress.committed_at.map(|at| {
            format!("committed_at = '2000-01-01 00:00:00+00'::timestamptz + {} * interval '1 microsecond'", at.micros())
        }));
    }
    if let Some(reserve) = note.reserve {
        columns.push(format!(
            "reserved_lsn = greatest('{reserve}', reserved_lsn)"
        ));
    }
    if !columns.is_empty() {
        let text = format!(
            "UPDATE walpost.slot SET updated_at = pg_catalog.now(), {} WHERE slot = {} AND epoch = {}; {}",
            columns.join(", "),
            literal(slot),
            note.epoch,
            horizon::passed(slot, note.epoch, false),
        );
        client.batch_execute(&soon(&text)).await?;
    }
    if note.horizon {
        write_horizon(client).await?;
    }
    Ok(())
}

/// Which other sessions have more than read our tables in a transaction that is open, in words.
pub(super) async fn holders(client: &Client) -> Result<String, tokio_postgres::Error> {
    let text = "SELECT pg_catalog.string_agg(DISTINCT 'pid ' || l.pid, ', ')
        FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = l.relation
          JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
          JOIN pg_catalog.pg_database d ON d.oid = l.database AND d.datname = pg_catalog.current_database()
        WHERE n.nspname = 'walpost' AND c.relname IN ('slot', 'mark', 'passed') AND l.granted AND l.mode <> 'AccessShareLock'
          AND l.pid <> pg_catalog.pg_backend_pid()";
    let row = client.query_typed(text, &[]).await?;
    let pids = row.first().and_then(|row| row.get::<_, Option<String>>(0));
    Ok(pids.unwrap_or_else(|| "another session".into()))
}

/// Only while no process reads the slot and it is still ours. Holds the lock of a take-over, so that the slot
/// does not move under a new publisher.
/// A standby with a copy of the slot must not get the position before the dead letters. If one could, nothing is done, and
/// the name of its physical slot is returned.
pub(super) async fn advance(
    client: &Client,
    slot: &str,
    epoch: i64,
    to: ConfirmedLsn,
    letters_end: Lsn,
) -> Result<Option<String>, tokio_postgres::Error> {
    let behind = format!(
        "SELECT slot_name::text FROM pg_catalog.pg_replication_slots WHERE slot_type = 'physical' AND restart_lsn < '{letters_end}' LIMIT 1"
    );
    if letters_end > to.lsn()
        && let Some(row) = client.query_typed(&behind, &[]).await?.first()
    {
        return row.try_get(0);
    }
    let (name, keys) = (literal(slot), crate::postgres::slot::lock::of_slot(slot));
    let text = format!(
        "SELECT pg_catalog.pg_advisory_xact_lock({keys});
         SELECT pg_catalog.pg_replication_slot_advance(r.slot_name, '{to}')
         FROM pg_catalog.pg_replication_slots r JOIN walpost.slot s ON s.slot = r.slot_name AND s.epoch = {epoch}
         WHERE r.slot_name = {name} AND NOT r.active AND r.confirmed_flush_lsn < '{to}'"
    );
    client.batch_execute(&text).await.map(|()| None)
}

/// A commit of ours that waits for a standby is done on this server, and keeps its locks until the wait ends: so it ends now. A
/// position that passes a letter is above the letter's commit, so no standby has the one without the other.
pub(super) async fn end_waits(client: &Client, slot: &str) -> Result<(), tokio_postgres::Error> {
    let text = "SELECT pg_catalog.pg_cancel_backend(pid) FROM pg_catalog.pg_stat_activity
        WHERE wait_event = 'SyncRep' AND usename = current_user AND application_name = $1 AND pid <> pg_catalog.pg_backend_pid()";
    let application = format!("walpost:{slot}");
    client
        .query_typed(text, &[(&application, Type::TEXT)])
        .await
        .map(drop)
}

/// In the place of the publication's fingerprint, so that it stays known until `recover`.
pub(super) async fn missed(
    client: &Client,
    slot: &str,
    after: Lsn,
) -> Result<(), tokio_postgres::Error> {
    let text = "UPDATE walpost.slot SET publication = pg_catalog.jsonb_build_object($3, $2), updated_at = pg_catalog.now()
        WHERE slot = $1";
    let after = after.to_string();
    let values = [
        (&slot as _, Type::TEXT),
        (&after as _, Type::TEXT),
        (&MISSED_AFTER as _, Type::TEXT),
    ];
    client.query_typed(text, &values).await.map(drop)
}

/// Records today's fingerprint in the place of the one that was read with it, unless another session
/// has replaced that meanwhile. While the row is locked, this is left to the next check.
pub(super) async fn record_fingerprint(
    client: &Client,
    slot: &str,
    facts: &SlotFacts,
) -> Result<(), tokio_postgres::Error> {
    let recorded = facts.record.as_ref().and_then(|r| r.publication.as_ref());
    let (Some(recorded), Some(today)) = (recorded, facts.fingerprint()) else {
        return Ok(());
    };
    let text = format!(
        "UPDATE walpost.slot SET publication = {} WHERE slot = {} AND publication = {}",
        literal(&today.to_string()),
        literal(slot),
        literal(&recorded.to_string()),
    );
    unless_locked(client.batch_execute(&soon(&text)).await)
}

/// `horizon`: the newest one that the slot has passed. `streamed_xid`: as in `walpost.slot`.
pub(super) async fn release(
    client: &Client,
    slot: &str,
    epoch: i64,
    confirmed: Lsn,
    horizon: Option<PendingHorizon>,
    streamed_xid: Option<u64>,
) -> Result<(), tokio_postgres::Error> {
    if let Some(horizon) = horizon {
        horizon.write(client).await?;
    }
    client
        .query_typed(
            "UPDATE walpost.slot SET updated_at = pg_catalog.now(), holder = NULL, streamed_xid = $4, streamed_epoch = epoch,
               reserved_lsn = $3::pg_catalog.pg_lsn, confirmed_lsn = greatest(confirmed_lsn, $3::pg_catalog.pg_lsn)
             WHERE slot = $1 AND epoch = $2",
            &[
                (&slot, Type::TEXT),
                (&epoch, Type::INT8),
                (&confirmed.to_string(), Type::TEXT),
                (&streamed_xid.map(u64::cast_signed), Type::INT8),
            ],
        )
        .await?;
    client
        .batch_execute(&horizon::passed(slot, epoch, true))
        .await
}
