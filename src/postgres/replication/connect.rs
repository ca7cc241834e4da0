//! Opens a replication connection to the first host of the connection string that is suitable.

use tokio_postgres::config::ChannelBinding;

use super::{connection::ReplicationConnection, login::Login};
use crate::{
    base::error::Failure,
    postgres::client::{
        connect::{Opened, open},
        conninfo::ConnInfo,
        error::Refused,
        settings,
        socket::Reading,
        tls::Stream,
    },
};

/// Connects in replication mode, with the same start-up parameters as every other connection of walpost.
pub async fn connect(
    info: &ConnInfo,
    application_name: &str,
) -> Result<ReplicationConnection<Stream>, Failure> {
    connect_with(info, application_name, Reading::AtOnce).await
}

/// Like [`connect`], for a caller that chooses how the socket is read.
///
/// [`Reading::Gathered`] speeds up a stream, but a read then sleeps its thread for up to 2 ms. So the caller must
/// poll the connection on a thread of its own, such as a command's main thread, and never in a spawned task. It
/// should also pause its reading for less than 150 ms at a time, which the socket would take for a stalled sender.
pub async fn connect_with(
    info: &ConnInfo,
    application_name: &str,
    reading: Reading,
) -> Result<ReplicationConnection<Stream>, Failure> {
    open(info, reading, |opened| set_up(opened, application_name)).await
}

/// Logs in on an open socket, checks the server's role if `target_session_attrs` asks for one, and applies
/// the settings of a stream.
async fn set_up(
    opened: Opened,
    application_name: &str,
) -> Result<ReplicationConnection<Stream>, Refused> {
    let Opened { stream, attempt } = opened;
    let info = &attempt.info;
    let mut parameters = info.startup_parameters();
    parameters.push(("application_name".into(), application_name.into()));
    let login = Login {
        parameters: &parameters,
        user: &info.user,
        password: attempt
            .password
            .as_ref()
            .map(|password| password.text.reveal()),
        channel_binding: match info.channel_binding {
            ChannelBinding::Disable => None,
            _ => stream.certificate_digest(),
        },
    };
    let refused = |failure| attempt.replication_refused(failure);
    let mut connection = ReplicationConnection::start_up(stream, login)
        .await
        .map_err(refused)?;
    if attempt.asks_for_role() {
        const ROLE: &str = "SELECT pg_catalog.current_setting('in_hot_standby'), \
            pg_catalog.current_setting('default_transaction_read_only')";
        let rows = connection.simple_query(ROLE).await.map_err(refused)?;
        let value = |at: usize| rows.first().and_then(|row| row.get(at)?.as_deref());
        attempt.accepts(value(0), value(1))?;
    }
    connection
        .simple_query(settings::STREAM)
        .await
        .map_err(refused)?;
    Ok(connection)
}
