//! Connections, logins, errors and quoting: the lowest layer of `postgres`.

pub(crate) mod attempt;
pub(crate) mod authentication;
pub(crate) mod connect;
pub mod conninfo;
pub(crate) mod copy_chunks;
pub(crate) mod error;
pub(crate) mod predicate;
pub(crate) mod quote;
pub(crate) mod script;
pub(crate) mod server_error;
pub(crate) mod settings;
pub(crate) mod socket;
pub mod sql;
pub(crate) mod tls;
