//! A replication connection before its stream starts. It takes SQL and replication commands by the
//! simple query protocol, the only one that a walsender accepts. `START_REPLICATION` then makes it a
//! [`Stream`].

use postgres_protocol::message::{
    backend::{
        BACKEND_KEY_DATA_TAG, COMMAND_COMPLETE_TAG, DATA_ROW_TAG, EMPTY_QUERY_RESPONSE_TAG,
        ERROR_RESPONSE_TAG, NOTICE_RESPONSE_TAG, PARAMETER_STATUS_TAG, READY_FOR_QUERY_TAG,
        ROW_DESCRIPTION_TAG,
    },
    frontend,
};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    failure::{server_error, transient, unexpected},
    framed::Framed,
    login::{Login, log_in},
    stream::Stream,
};
use crate::{
    base::error::Failure,
    core::wal::{pgoutput::bytes::Reader, position::Lsn},
    postgres::client::{
        quote::{ident, literal},
        server_error::ServerError,
    },
};

/// The server's answer to `START_REPLICATION`. `postgres_protocol` lacks this tag.
const COPY_BOTH_RESPONSE_TAG: u8 = b'W';

/// A row of a query's result. Each value is a text, or `None` for NULL.
pub type TextRow = Vec<Option<String>>;

/// A connection in replication mode over the socket `S`.
pub struct ReplicationConnection<S> {
    framed: Framed<S>,
    server_encoding: Option<String>,
    pid: i32,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ReplicationConnection<S> {
    /// Logs in, and waits until the server is ready for a query. If the server refuses, the error
    /// contains a [`ServerError`].
    pub(super) async fn start_up(socket: S, login: Login<'_>) -> Result<Self, Failure> {
        let mut connection = ReplicationConnection {
            framed: Framed::new(socket),
            server_encoding: None,
            pid: 0,
        };
        log_in(&mut connection.framed, &login).await?;
        loop {
            let (tag, body) = connection.framed.send_and_receive().await?;
            match tag {
                PARAMETER_STATUS_TAG => connection.on_parameter_status(&body)?,
                BACKEND_KEY_DATA_TAG => {
                    let pid = Reader::new("BackendKeyData", &body).i32();
                    connection.pid = pid.map_err(transient)?;
                }
                NOTICE_RESPONSE_TAG => {}
                READY_FOR_QUERY_TAG => break,
                ERROR_RESPONSE_TAG => return Err(server_error(&body)),
                tag => return Err(unexpected(tag, "log-in")),
            }
        }
        if connection.server_encoding.as_deref() == Some("SQL_ASCII") {
            // Such a database holds bytes of any encoding. If the client asked for UTF-8, the server
            // would fail at the first invalid byte on every stream. This way the bytes pass unchanged.
            connection
                .simple_query("SET client_encoding TO 'SQL_ASCII'")
                .await?;
        }
        Ok(connection)
    }

    fn on_parameter_status(&mut self, body: &[u8]) -> Result<(), Failure> {
        let mut reader = Reader::new("ParameterStatus", body);
        let name = reader.text().map_err(transient)?;
        let value = reader.text().map_err(transient)?;
        if name == "server_encoding" {
            self.server_encoding = Some(value.into_owned());
        }
        Ok(())
    }

    /// Returns the process ID of the walsender, the server process at the other end.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Runs one statement and returns its rows. If the statement fails, the connection stays usable.
    pub async fn simple_query(&mut self, sql: &str) -> Result<Vec<TextRow>, Failure> {
        frontend::query(sql, self.framed.outgoing()).map_err(transient)?;
        let mut rows = Vec::new();
        let mut failure = None;
        loop {
            let (tag, body) = self.framed.send_and_receive().await?;
            match tag {
                DATA_ROW_TAG => rows.push(parse_data_row(&body).map_err(transient)?),
                PARAMETER_STATUS_TAG => self.on_parameter_status(&body)?,
                ROW_DESCRIPTION_TAG
                | COMMAND_COMPLETE_TAG
                | EMPTY_QUERY_RESPONSE_TAG
                | NOTICE_RESPONSE_TAG => {}
                ERROR_RESPONSE_TAG => {
                    let error = ServerError::parse(&body).map_err(transient)?;
                    // After FATAL or PANIC the server closes the connection, and sends no ReadyForQuery.
                    if error.severity != "ERROR" {
                        return Err(transient(error));
                    }
                    failure = Some(transient(error));
                }
                READY_FOR_QUERY_TAG => return failure.map_or(Ok(rows), Err),
                tag => return Err(unexpected(tag, "a query")),
            }
        }
    }

    /// Makes the server stream `slot` from its confirmed LSN. Call [`Self::into_stream`] next. If the
    /// server refuses, the connection stays usable.
    pub async fn start_replication(
        &mut self,
        slot: &str,
        publication: &str,
    ) -> Result<(), Failure> {
        self.start_replication_at(slot, publication, Lsn::ZERO)
            .await
    }

    /// Makes the server stream `slot` from `start`, or from its confirmed LSN if that is later.
    pub async fn start_replication_at(
        &mut self,
        slot: &str,
        publication: &str,
        start: Lsn,
    ) -> Result<(), Failure> {
        // Logical messages are always requested. They count in the positions of a transaction's rows,
        // which must not depend on the configuration.
        let sql = format!(
            // A slot's name has only lower-case letters, digits and underscores, but may be a key word.
            "START_REPLICATION SLOT \"{}\" LOGICAL {start} (proto_version '1', publication_names {}, messages 'true')",
            slot,
            literal(&ident(publication)),
        );
        frontend::query(&sql, self.framed.outgoing()).map_err(transient)?;
        let mut failure = None;
        loop {
            let (tag, body) = self.framed.send_and_receive().await?;
            match (tag, failure.take()) {
                (COPY_BOTH_RESPONSE_TAG, None) => return Ok(()),
                (ERROR_RESPONSE_TAG, None) => {
                    let error = ServerError::parse(&body).map_err(transient)?;
                    failure = Some(transient(error));
                }
                (READY_FOR_QUERY_TAG, Some(error)) => return Err(error),
                (NOTICE_RESPONSE_TAG | PARAMETER_STATUS_TAG, earlier) => failure = earlier,
                (tag, _) => return Err(unexpected(tag, "START_REPLICATION")),
            }
        }
    }

    /// Returns the stream that [`Self::start_replication`] has started. A logical message of more than
    /// `longest_message` bytes is cut short, and 0 says that no message is an event.
    pub fn into_stream(self, longest_message: usize) -> Stream<S> {
        Stream::new(self.framed, longest_message)
    }
}

fn parse_data_row(body: &[u8]) -> anyhow::Result<TextRow> {
    let mut reader = Reader::new("DataRow", body);
    let mut row = Vec::new();
    for _ in 0..reader.u16()? {
        row.push(match reader.i32()? {
            -1 => None,
            length => {
                let text = reader.take(usize::try_from(length)?)?;
                Some(String::from_utf8_lossy(text).into_owned())
            }
        });
    }
    reader.finish()?;
    Ok(row)
}
