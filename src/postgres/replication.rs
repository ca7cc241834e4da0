//! The replication connection and its stream. Of `postgres` it imports only `client`.

pub mod connect;
pub mod framed;
pub mod session;
pub mod stream;
pub mod truncate;
