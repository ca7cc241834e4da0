//! The replication connection and its stream. Of `postgres` it imports only `client`.

pub mod connect;
pub(crate) mod framed;
pub mod session;
pub(crate) mod stream;
pub(crate) mod transactions;
pub(crate) mod truncate;
