//! The brokers to which a producer is connected. The client library tells that only in its statistics.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
};

use serde::Deserialize;

#[derive(Deserialize)]
struct Statistics {
    brokers: HashMap<String, Broker>,
}

#[derive(Deserialize)]
struct Broker {
    nodename: String,
    /// Negative for a configured address, to which no record goes.
    nodeid: i32,
    state: String,
}

impl Broker {
    /// Statistics put an IPv6 address into brackets, and metadata does not.
    fn is_at(&self, address: &str) -> bool {
        let is_kept = |byte: &u8| !b"[]".contains(byte);
        self.nodename
            .bytes()
            .filter(is_kept)
            .eq(address.bytes().filter(is_kept))
    }
}

/// Holds the newest statistics.
#[derive(Default)]
pub struct Connections(Mutex<Option<Statistics>>);

impl Connections {
    pub fn update(&self, statistics: &[u8]) {
        let statistics = serde_json::from_slice(statistics).ok();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = statistics;
    }

    /// Returns `None` before the first statistics.
    pub fn has(&self, address: &str) -> Option<bool> {
        let statistics = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut brokers = statistics.as_ref()?.brokers.values();
        Some(brokers.any(|it| it.nodeid >= 0 && it.state == "UP" && it.is_at(address)))
    }
}
