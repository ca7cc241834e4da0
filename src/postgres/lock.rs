//! Takes walpost's advisory locks, and finds their holders. Any role of the database may take such a lock.

use std::time::Duration;

use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, sleep},
};
use tokio_postgres::{Client, error::SqlState};

use crate::{
    base::error::{Exit, Failure},
    postgres::{
        client::{error::explain, quote::literal, server_error::ServerError},
        replication::connection::ReplicationConnection,
    },
    stop,
};

/// The two keys of the lock that `init`, `recover` and `uninstall` hold, as SQL.
const OF_SETUP: &str = "pg_catalog.hashtext('walpost.init'), 0";

/// The two keys of the lock that an operator's command shares while it waits for that one, as SQL.
const OF_WAITING_OPERATOR: &str = "pg_catalog.hashtext('walpost.init'), 1";

const TRY_EVERY: Duration = Duration::from_millis(200);

/// Who runs `init`, `recover` or `uninstall`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    Operator,
    /// A publisher with `auto_recover`. It ends a long wait if an operator's command needs the lock.
    Publisher,
}

/// Takes the lock with these two keys until the connection ends, or returns its holder at the deadline. It polls,
/// because a statement that waits would keep a snapshot open.
pub async fn take(
    client: &Client,
    keys: &str,
    deadline: Instant,
) -> anyhow::Result<Result<(), String>> {
    let text = format!("SELECT pg_catalog.pg_try_advisory_lock({keys})");
    loop {
        if ask(client, &text).await? {
            return Ok(Ok(()));
        }
        if Instant::now() >= deadline {
            break;
        }
        sleep(TRY_EVERY).await;
    }
    let rows = client.query_typed(&holder(keys), &[]).await;
    let rows = rows.map_err(explain)?;
    let holder = rows.first().map(|row| row.try_get(0)).transpose()?;
    Ok(Err(holder.unwrap_or("it ended just now".to_owned())))
}

/// Takes the lock until the connection ends, unless another session holds it.
pub async fn try_take<S: AsyncRead + AsyncWrite + Unpin>(
    connection: &mut ReplicationConnection<S>,
    keys: &str,
) -> Result<bool, Failure> {
    let text = format!("SELECT pg_catalog.pg_try_advisory_lock({keys})");
    let rows = connection.simple_query(&text).await?;
    Ok(rows.first().and_then(|row| row.first()?.as_deref()) == Some("t"))
}

/// Waits in the server's queue for the lock, ahead of publishers that poll for it. Returns `false`
/// after `limit`.
pub async fn queue_for(client: &Client, keys: &str, limit: Duration) -> anyhow::Result<bool> {
    let limit = limit.as_millis();
    let text =
        format!("SET LOCAL lock_timeout = {limit}; SELECT pg_catalog.pg_advisory_lock({keys})");
    match client.batch_execute(&text).await {
        Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(false),
        taken => taken.map(|()| true).map_err(explain),
    }
}

/// Takes the lock that admits one command at a time to create or drop objects in a database. `limit` names the
/// deadline in the error.
pub async fn take_for_setup(
    client: &Client,
    caller: Caller,
    deadline: Instant,
    limit: &str,
) -> anyhow::Result<()> {
    let mut taken = take(client, OF_SETUP, Instant::now()).await?;
    while taken.is_err() && Instant::now() < deadline {
        // This fails only in the moment in which a publisher looks.
        let announce =
            format!("SELECT pg_catalog.pg_try_advisory_lock_shared({OF_WAITING_OPERATOR})");
        let is_announced = caller == Caller::Operator && ask(client, &announce).await?;
        let until = if is_announced {
            deadline
        } else {
            deadline.min(Instant::now() + TRY_EVERY)
        };
        taken = take(client, OF_SETUP, until).await?;
        if is_announced {
            let withdraw =
                format!("SELECT pg_catalog.pg_advisory_unlock_shared({OF_WAITING_OPERATOR})");
            ask(client, &withdraw).await?;
        }
    }
    let Err(holder) = taken else {
        return Ok(());
    };
    Err(stop!(
        Exit::Grace,
        "another `init`, `recover` or `uninstall` is running in this database and did not end within {limit}: {holder}. \
         Nothing was changed; run the command again when it has ended"
    )
    .into())
}

/// Returns whether an operator's command waits in [`take_for_setup`].
pub async fn is_operator_waiting(client: &Client) -> anyhow::Result<bool> {
    let text = format!("SELECT NOT pg_catalog.pg_try_advisory_xact_lock({OF_WAITING_OPERATOR})");
    ask(client, &text).await
}

async fn ask(client: &Client, question: &str) -> anyhow::Result<bool> {
    let row = client.query_typed_one(question, &[]).await;
    Ok(row.map_err(explain)?.try_get(0)?)
}

/// Releases the lock of [`take_for_setup`], for a command that has made its changes and only shows progress.
pub async fn release_for_setup(client: &Client) -> anyhow::Result<()> {
    let text = format!("SELECT pg_catalog.pg_advisory_unlock({OF_SETUP})");
    client.batch_execute(&text).await.map_err(explain)
}

/// Returns the two keys of the lock that a slot's reader holds, as SQL.
pub fn of_slot(slot: &str) -> String {
    let slot = literal(slot);
    format!("pg_catalog.hashtext('walpost.slot'), pg_catalog.hashtext({slot})")
}

/// Returns a query for the session that holds the lock with these two keys, and for whether its role is ours. The
/// query has no row while the lock is free.
pub fn holder(keys: &str) -> String {
    format!(
        "SELECT pg_catalog.format('pid %s (%s, role %s)', a.pid, a.application_name, a.usename) || CASE WHEN a.usename <> current_user THEN
            pg_catalog.format(', which is no walpost of this role: `SELECT pg_terminate_backend(%s)` ends it', a.pid) ELSE '' END,
          (a.usename = current_user)::text
         FROM (SELECT {keys}) k (class, object), pg_catalog.pg_locks l JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
         WHERE l.locktype = 'advisory' AND l.granted AND l.classid = k.class::int4::oid AND l.objid = k.object::int4::oid AND l.objsubid = 2
           AND l.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())"
    )
}

/// Returns a description of the lock's holder, and whether its role is ours.
pub async fn read_holder<S: AsyncRead + AsyncWrite + Unpin>(
    connection: &mut ReplicationConnection<S>,
    keys: &str,
) -> Result<(String, bool), Failure> {
    let rows = match connection.simple_query(&holder(keys)).await {
        Err(Failure::Transient(error))
            if ServerError::code_of(&error) == Some(SqlState::INSUFFICIENT_PRIVILEGE) =>
        {
            return Ok((
                "a session that this role may not look up in pg_locks".into(),
                false,
            ));
        }
        rows => rows?,
    };
    let row = rows.into_iter().next().unwrap_or_default();
    match &row[..] {
        [Some(holder), is_ours] => Ok((holder.clone(), is_ours.as_deref() == Some("true"))),
        _ => Ok(("another walpost that is starting".into(), true)),
    }
}
