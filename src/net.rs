//! Clients that belong to no one server: HTTP, and the sources of login tokens.

pub mod http_client;
pub mod token;
