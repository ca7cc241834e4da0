//! A client for PostgreSQL's streaming replication protocol. Of `postgres` it imports only `client`.
//!
//! | module | job |
//! |---|---|
//! | `stream` | Receives the frames of a slot, and sends status updates. Start here |
//! | `framed` | Splits the socket's bytes into messages, and buffers those to be sent |
//! | `truncate` | Shortens long messages whose content is not needed |
//! | `connection` | Runs queries before the stream, and then `START_REPLICATION` |
//! | `session` | Adds a time limit to each of those statements, for the publisher |
//! | `connect`, `login` | Open the socket, and authenticate |
//! | `failure` | Builds the errors of all these |
//!
//! No crate fits: `tokio-postgres` 0.7 lacks the replication protocol. `pgwire-replication` 0.5 needs a
//! second TLS library, and does not decode rows.

pub mod connect;
pub(crate) mod connection;
mod failure;
mod framed;
mod login;
pub mod session;
pub(crate) mod stream;
mod truncate;
