//! The replication connection and its stream. Of `postgres` it imports only `client`.

pub mod connect;
pub(crate) mod framed;
pub(crate) mod session;
pub(crate) mod stream;
pub(crate) mod transactions;
pub(crate) mod truncate;
