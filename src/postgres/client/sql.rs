//! Connections for SQL.

use std::{future::poll_fn, time::Duration};

use tokio::task::AbortHandle;
use tokio_postgres::{
    AsyncMessage, Client, Notification,
    config::{SslMode, SslNegotiation},
    error::DbError,
    types::{FromSql, Type},
};
use tracing::debug;

use super::{
    attempt::Attempt,
    connect::{Opened, open},
    conninfo::ConnInfo,
    copy_chunks::Pieces,
    error::{Refused, explain},
    settings::{
        DURABLE, IDLE_IN_TRANSACTION, NO_TIME_LIMITS, NO_VIEWS, WRITABLE, statement_timeout,
    },
    socket::Reading,
    tls::Done,
};
use crate::base::error::{Exit, Failure, Stop};

/// Whether [`IDLE_IN_TRANSACTION`] has reached the server. A pooler that drops it also shares the session, so
/// what we set there would stay for the application's clients.
const HAS_OPTIONS: &str = "SELECT FROM pg_catalog.pg_settings \
    WHERE name = 'idle_in_transaction_session_timeout' AND source = 'client'";

/// A session that reads a large table, or waits while its rows are published, must not end half-way
/// because of a limit of its role.
pub async fn without_time_limits(client: &Client) -> Result<(), tokio_postgres::Error> {
    client.simple_query(NO_TIME_LIMITS).await.map(drop)
}

/// Lets the server end each later statement of the session after `limit`.
pub async fn limit_statements(
    client: &Client,
    limit: Duration,
) -> Result<(), tokio_postgres::Error> {
    client.batch_execute(&statement_timeout(limit)).await
}

/// Limits how long each statement of this session waits for a lock.
pub async fn set_lock_timeout(client: &Client, limit: Duration) -> anyhow::Result<()> {
    let text = format!("SET lock_timeout = {}", limit.as_millis());
    client.batch_execute(&text).await.map_err(explain)
}

/// A connection whose values are written the same way whatever the role's settings are, with
/// `search_path = pg_catalog`: names are qualified everywhere. It ends when the client is dropped.
pub async fn connect(info: &ConnInfo, application_name: &str) -> Result<Client, Failure> {
    connect_and_hear(info, application_name, "", |_| {}).await
}

/// The same with more settings, each as `-c name=value`; `hear` is called with each notification of what
/// the session listens to.
pub async fn connect_and_hear(
    info: &ConnInfo,
    application_name: &str,
    settings: &str,
    hear: impl Fn(Notification) + Clone + Send + 'static,
) -> Result<Client, Failure> {
    let on_message = move |message| {
        if let AsyncMessage::Notification(notification) = message {
            hear(notification);
        }
    };
    connect_with_messages(info, application_name, settings, on_message).await
}

/// Like [`connect`], and calls `on_notice` with each notice before its statement returns.
pub async fn connect_with_notices(
    info: &ConnInfo,
    application_name: &str,
    on_notice: impl Fn(DbError) + Clone + Send + 'static,
) -> Result<Client, Failure> {
    let on_message = move |message| {
        if let AsyncMessage::Notice(notice) = message {
            on_notice(notice);
        }
    };
    connect_with_messages(info, application_name, "", on_message).await
}

async fn connect_with_messages(
    info: &ConnInfo,
    application_name: &str,
    settings: &str,
    on_message: impl Fn(AsyncMessage) + Clone + Send + 'static,
) -> Result<Client, Failure> {
    let connected = open(info, Reading::AtOnce, |opened| {
        log_in(opened, application_name, settings, on_message.clone())
    });
    connected.await.map(|(client, _)| client)
}

/// The same with the task that has the socket. It lives on while an answer is to come, also when the client is dropped.
pub async fn connect_to_abort(
    info: &ConnInfo,
    application_name: &str,
    settings: &str,
) -> Result<(Client, AbortHandle), Failure> {
    let connected = open(info, Reading::AtOnce, |opened| {
        log_in(opened, application_name, settings, |_| {})
    });
    connected.await
}

async fn log_in(
    opened: Opened,
    application_name: &str,
    settings: &str,
    on_message: impl Fn(AsyncMessage) + Send + 'static,
) -> Result<(Client, AbortHandle), Refused> {
    let Opened { stream, attempt } = opened;
    let info = &attempt.info;
    let mut config = tokio_postgres::Config::new();
    config
        .user(&info.user)
        .dbname(&info.database)
        .application_name(application_name)
        .options(format!(
            "{} {IDLE_IN_TRANSACTION} {settings}",
            info.startup_options()
        ))
        .channel_binding(info.channel_binding)
        // TLS is done: `Direct` keeps tokio_postgres from asking the server for it once more.
        .ssl_negotiation(SslNegotiation::Direct)
        .ssl_mode(if stream.is_tls() {
            SslMode::Require
        } else {
            SslMode::Disable
        });
    if let Some(password) = &attempt.password {
        config.password(password.text.reveal());
    }
    let (client, mut connection) = config
        .connect_raw(Pieces::new(stream), Done)
        .await
        .map_err(|error| attempt.sql_refused(error))?;
    attempt.accepts(
        connection.parameter("in_hot_standby"),
        connection.parameter("default_transaction_read_only"),
    )?;
    let name = application_name.to_string();
    let host = attempt.host.clone();
    let task = tokio::spawn(async move {
        while let Some(message) = poll_fn(|cx| connection.poll_message(cx)).await {
            match message {
                Ok(message) => on_message(message),
                Err(error) => {
                    debug!(%host, application_name = name, "connection ended: {:#}", anyhow::Error::from(error));
                    return;
                }
            }
            // A flood of notifications would keep this thread, and with it all timers and sockets of the process.
            tokio::task::coop::consume_budget().await;
        }
    });
    let has_options = client.query_typed(HAS_OPTIONS, &[]).await;
    let has_options = has_options.map_err(|error| attempt.sql_refused(error))?;
    if has_options.is_empty() {
        return Err(behind_pooler(&attempt));
    }
    let settings = match info.calls_functions() {
        true => DURABLE.to_owned(),
        false => format!("{DURABLE}; {NO_VIEWS}; {WRITABLE}"),
    };
    client
        .simple_query(&settings)
        .await
        .map_err(|error| attempt.sql_refused(error))?;
    Ok((client, task.abort_handle()))
}

/// Like a refused login, this ends only a process that has never been connected.
fn behind_pooler(attempt: &Attempt) -> Refused {
    let error = anyhow::anyhow!(
        "{}: the session's start-up options did not reach the server; connect to PostgreSQL itself, \
        not to a connection pooler such as PgBouncer: walpost needs sessions of its own",
        attempt.who()
    );
    let failure = if attempt.info.is_first() {
        Failure::Fatal(Stop::new(Exit::Error, error))
    } else {
        Failure::Transient(error)
    };
    Refused {
        failure,
        other_way: false,
    }
}

/// A value read from one column of type json.
pub struct FromJson<T>(pub T);

impl<'a, T: serde::de::DeserializeOwned> FromSql<'a> for FromJson<T> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        // An SQL_ASCII database sends its names' bytes as they are.
        Ok(FromJson(serde_json::from_str(&String::from_utf8_lossy(
            raw,
        ))?))
    }

    fn accepts(ty: &Type) -> bool {
        *ty == Type::JSON
    }
}
