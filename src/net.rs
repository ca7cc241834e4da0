//! Clients that belong to no one server: HTTP, TLS, and the sources of login tokens.

pub mod http_client;
pub mod proxy;
pub mod tls;
pub mod token;
