//! Makes the slot over a replication connection. The server waits until every transaction that was
//! open before has ended; this ends in time, says who it waits for, and leaves no slot behind.

use std::{pin::pin, str::FromStr, time::Duration};

use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_postgres::{Client, error::SqlState, types::Type};

use crate::{
    base::{
        error::{Exit, Failure, Stop},
        fix::{Fix, FixId, ManualAction, RunAs},
    },
    core::wal::position::Lsn,
    postgres::{
        admin::{
            activity::{blamed, blockers},
            server_settings::WITHOUT_ALTER_SYSTEM,
        },
        client::{
            conninfo::ConnInfo,
            error::{ON_MANAGED, explain},
            quote::ident,
            server_error::ServerError,
            tls::Stream as Socket,
        },
        lock::{self, Caller},
        replication::{connect, connection::ReplicationConnection},
        slot::facts::Names,
    },
    stop,
};

/// How often to look who is waited for.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// How long a cancelled creation may take to answer.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// What the server answered.
pub struct Made {
    pub consistent_point: Lsn,
    pub system_identifier: String,
}

/// `client` is an ordinary connection to the same server, which looks and cancels.
pub async fn create_slot(
    conninfo: &ConnInfo,
    client: &Client,
    names: &Names,
    within: Within,
) -> anyhow::Result<Made> {
    match create(conninfo, client, names, within).await {
        Ok(made) => Ok(made),
        Err(failure) => Err(refused(client, failure, &names.slot, within.command).await),
    }
}

/// The limit of one wait for other sessions, and when it is reached.
#[derive(Clone, Copy)]
pub struct Within {
    pub timeout: Duration,
    pub deadline: Instant,
    /// What to run again, such as `walpost init`.
    pub command: &'static str,
    pub caller: Caller,
}

impl Within {
    /// Begins a wait.
    pub fn from_now(timeout: Duration, command: &'static str, caller: Caller) -> Within {
        Within {
            timeout,
            deadline: Instant::now() + timeout,
            command,
            caller,
        }
    }
}

async fn create(
    conninfo: &ConnInfo,
    client: &Client,
    names: &Names,
    within: Within,
) -> Result<Made, Failure> {
    let slot = &names.slot;
    let mut replication = connect::connect(conninfo, "walpost:init").await?;
    // PostgreSQL 14 knows only the first form, and failover slots are of 17 and later.
    let options = match names.failover {
        false => "NOEXPORT_SNAPSHOT",
        true => "(SNAPSHOT 'nothing', FAILOVER true)",
    };
    let kind = format!("LOGICAL pgoutput {options}");
    create_on(&mut replication, client, (slot, &kind), within).await
}

/// Creates a slot that ends with this connection, and returns where it begins.
pub async fn create_temporary(
    replication: &mut ReplicationConnection<Socket>,
    client: &Client,
    slot: &str,
    within: Within,
) -> anyhow::Result<Lsn> {
    let kind = "TEMPORARY LOGICAL pgoutput NOEXPORT_SNAPSHOT";
    let made = match create_on(replication, client, (slot, kind), within).await {
        Ok(made) => made,
        Err(failure) => return Err(refused(client, failure, slot, within.command).await),
    };
    replication.simple_query("RESET lock_timeout").await?;
    Ok(made.consistent_point)
}

/// Waits until a temporary slot is gone, whose connection was closed. A server process that still
/// creates it does not notice that, and is cancelled.
pub async fn await_removal(client: &Client, slot: &str) -> anyhow::Result<()> {
    let text = "SELECT CASE WHEN confirmed_flush_lsn IS NULL THEN pg_catalog.pg_cancel_backend(active_pid) END
        FROM pg_catalog.pg_replication_slots WHERE slot_name = $1 AND temporary";
    loop {
        let rows = client.query_typed(text, &[(&slot, Type::TEXT)]).await;
        if rows.map_err(explain)?.is_empty() {
            return Ok(());
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Cancels the creation of a slot whose command has ended. The server does not notice that while it waits for a transaction.
pub async fn cancel_abandoned(client: &Client, slot: &str) -> anyhow::Result<()> {
    let text = "SELECT pg_catalog.pg_cancel_backend(active_pid) FROM pg_catalog.pg_replication_slots
        WHERE slot_name = $1 AND database = pg_catalog.current_database() AND confirmed_flush_lsn IS NULL";
    let cancelled = client.query_typed(text, &[(&slot, Type::TEXT)]).await;
    cancelled.map(drop).map_err(explain)
}

/// `kind`: what follows the slot's name in CREATE_REPLICATION_SLOT.
async fn create_on(
    replication: &mut ReplicationConnection<Socket>,
    client: &Client,
    (slot, kind): (&str, &str),
    within: Within,
) -> Result<Made, Failure> {
    let mut deadline = within.deadline;
    let mut has_given_way = false;
    // Also ends the waiting when this process is gone: the server does not notice a closed socket
    // while it waits for a lock. It counts for each lock separately, so the deadline is kept here too.
    let left = deadline.saturating_duration_since(Instant::now());
    let lock_timeout = format!("SET lock_timeout = {}", left.as_millis().max(1));
    replication.simple_query(&lock_timeout).await?;
    let pid = "SELECT pg_catalog.pg_backend_pid()";
    let pid: i32 = first(&replication.simple_query(pid).await?, 0)?;
    let system = replication.simple_query("IDENTIFY_SYSTEM").await?;
    let create = format!("CREATE_REPLICATION_SLOT {} {kind}", ident(slot));
    let mut waiting_for = Vec::new();
    let answer = {
        let mut creation = pin!(replication.simple_query(&create));
        loop {
            tokio::select! {
                biased;
                answer = &mut creation => break answer,
                () = sleep_until(deadline) => {
                    if waiting_for.is_empty() {
                        waiting_for = blockers(client, pid).await.map_err(Failure::Transient)?;
                    }
                    cancel(client, pid).await.map_err(Failure::Transient)?;
                    let late = timeout_at(Instant::now() + CANCEL_TIMEOUT, &mut creation).await;
                    break late.map_err(|_| stop!(
                        Exit::Grace,
                        "slot {slot}: its creation (pid {pid}) did not end within {:?} and ignored a request to cancel{}",
                        within.timeout,
                        blamed(&waiting_for)
                    ))?;
                }
                () = sleep(POLL_EVERY) => {
                    let blockers = blockers(client, pid).await.map_err(Failure::Transient)?;
                    if waiting_for.is_empty() && !blockers.is_empty() {
                        let blamed = blamed(&blockers);
                        tracing::info!(slot, "waiting for older transactions to end{blamed}");
                    }
                    if !blockers.is_empty() {
                        waiting_for = blockers;
                        has_given_way = within.caller == Caller::Publisher
                            && lock::is_operator_waiting(client).await.map_err(Failure::Transient)?;
                        if has_given_way {
                            deadline = Instant::now();
                        }
                    }
                }
            }
        }
    };
    let rows = answer.map_err(|failure| match code(&failure) {
        Some(SqlState::QUERY_CANCELED) if has_given_way => stop!(
            Exit::Grace,
            "the creation of slot {slot} has given way to an operator's command. It was waiting for older transactions{}",
            blamed(&waiting_for)
        )
        .into(),
        Some(SqlState::LOCK_NOT_AVAILABLE | SqlState::QUERY_CANCELED) => stop!(
            Exit::Grace,
            "slot {slot} was not created within {:?}: the server waits for every older transaction to end{}. No slot was left behind; end \
             them or wait, then run `{}` again, with a longer `--timeout` if needed",
            within.timeout,
            blamed(&waiting_for),
            within.command
        )
        .into(),
        _ => failure,
    })?;
    Ok(Made {
        consistent_point: first(&rows, 1)?,
        system_identifier: first(&system, 0)?,
    })
}

/// Lets standbys keep the slot in step, so that it is there after a promotion. PostgreSQL 17 and
/// later; no process may read the slot meanwhile.
pub async fn make_failover(conninfo: &ConnInfo, slot: &str) -> anyhow::Result<()> {
    let mut replication = connect::connect(conninfo, "walpost:init").await?;
    let alter = format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", ident(slot));
    let altered = replication.simple_query(&alter).await;
    altered.map(drop).map_err(|failure| {
        let in_use = code(&failure) == Some(SqlState::OBJECT_IN_USE);
        let failure = anyhow::Error::from(failure);
        match in_use {
            true => stop!(
                Exit::Slot,
                "slot {slot} is in use: {failure:#}; stop the program that reads it, then run `walpost init` again"
            )
            .into(),
            false => failure.context(format!("cannot make slot {slot} a failover slot")),
        }
    })
}

/// A column of the only row.
fn first<T>(rows: &[Vec<Option<String>>], column: usize) -> Result<T, Failure>
where
    T: FromStr<Err: std::error::Error + Send + Sync + 'static>,
{
    let cell = rows.first().and_then(|row| row.get(column)?.as_deref());
    let text = cell
        .ok_or_else(|| anyhow::anyhow!("the server's answer lacks column {}", column + 1))
        .map_err(Failure::Transient)?;
    text.parse()
        .map_err(|error: T::Err| Failure::Transient(error.into()))
}

fn code(failure: &Failure) -> Option<SqlState> {
    let (Failure::Transient(error) | Failure::Fatal(Stop { cause: error, .. })) = failure;
    let server = error.chain().find_map(|e| e.downcast_ref::<ServerError>());
    server.map(|error| error.code.clone())
}

/// What the server refuses for want of a right or a free place, with the command that fixes it.
async fn refused(client: &Client, failure: Failure, slot: &str, command: &str) -> anyhow::Error {
    let error = code(&failure);
    let failure = anyhow::Error::from(failure);
    // A plugin that `output_plugin_libraries` lacks has the code of a missing right. Only the hint names the setting.
    let has_hint = ServerError::of(&failure).is_some_and(|it| it.hint.is_some());
    let fix = match error {
        Some(SqlState::INSUFFICIENT_PRIVILEGE) if !has_hint => {
            let rows = client.query_typed("SELECT current_user::text", &[]).await;
            let role = rows
                .ok()
                .and_then(|rows| rows[0].try_get::<_, String>(0).ok());
            let role = role.as_deref().map_or("…".into(), ident);
            Fix::steps(FixId::GrantReplication)
                .text("let a superuser run ")
                .sql(RunAs::Superuser, format!("ALTER ROLE {role} REPLICATION"))
                .text(ON_MANAGED)
        }
        Some(SqlState::CONFIGURATION_LIMIT_EXCEEDED) => {
            let text = "SELECT pg_catalog.current_setting('max_replication_slots')::int";
            let rows = client.query_typed(text, &[]).await;
            let now: i32 = rows
                .ok()
                .and_then(|rows| rows[0].try_get(0).ok())
                .unwrap_or(10);
            let more = now.saturating_add(10);
            Fix::steps(FixId::RaiseSlots)
                .text(
                    "drop one that is not needed (`SELECT slot_name, active FROM \
                     pg_replication_slots`), or let a superuser run ",
                )
                .sql(
                    RunAs::Superuser,
                    format!("ALTER SYSTEM SET max_replication_slots = {more}"),
                )
                .text(" and ")
                .manual(ManualAction::RestartServer)
                .text(&format!("; {WITHOUT_ALTER_SYSTEM}"))
        }
        Some(SqlState::DUPLICATE_OBJECT) => {
            let text = "was created by another program meanwhile";
            return stop!(
                Exit::Slot,
                "slot {slot} {text}: {failure:#}; run `{command}` again"
            )
            .into();
        }
        _ if Exit::of(&failure) != Exit::Error => return failure,
        _ => return failure.context(format!("cannot create slot {slot}")),
    };
    stop!(Exit::Error, "cannot create slot {slot}: {failure:#}")
        .with_fix("; ", fix)
        .into()
}

async fn cancel(client: &Client, pid: i32) -> anyhow::Result<()> {
    let cancelled = client
        .query_typed(
            "SELECT pg_catalog.pg_cancel_backend($1)",
            &[(&pid, Type::INT4)],
        )
        .await;
    cancelled.map(drop).map_err(explain)
}
