//! The replication connection and its stream. Of `postgres` it imports only `client`.
//!
//! No crate fits: `tokio-postgres` 0.7 lacks the replication protocol. `pgwire-replication` 0.5 needs a
//! second TLS library, and does not decode rows.

pub mod connect;
pub(crate) mod framed;
pub mod session;
pub(crate) mod stream;
pub(crate) mod truncate;
