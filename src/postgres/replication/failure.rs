//! The errors of a replication connection. All are transient here, which means that a new connection
//! may succeed. A caller that finds a [`ServerError`] in one may decide that it is fatal.

use anyhow::anyhow;

use crate::{base::error::Failure, postgres::client::server_error::ServerError};

pub fn transient(error: impl Into<anyhow::Error>) -> Failure {
    Failure::Transient(error.into())
}

/// Returns the error that the body of an ErrorResponse reports, or why the body cannot be parsed.
pub fn server_error(body: &[u8]) -> Failure {
    ServerError::parse(body).map_or_else(transient, transient)
}

/// Returns the error for a message that the protocol does not allow at this point.
pub fn unexpected(tag: u8, during: &str) -> Failure {
    transient(anyhow!(
        "the server sent an unexpected message {:?} during {during}",
        tag as char
    ))
}
