//! Reaching the servers: connections, logins, rights and platforms.

pub mod certificates;
pub mod connection;
pub mod credentials;
pub mod kubernetes;
pub mod logins;
pub mod misconfigured;
pub mod rights;
pub mod several_hosts;
pub mod two_primaries;
