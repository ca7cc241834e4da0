//! Connections, logins, errors and quoting: the lowest layer of `postgres`.

pub mod attempt;
pub mod authentication;
pub mod connect;
pub mod conninfo;
pub mod copy_chunks;
pub mod error;
pub mod quote;
pub mod server_error;
pub mod socket;
pub mod sql;
pub mod tls;
