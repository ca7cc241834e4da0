//! Why RabbitMQ accepts no messages. Each change is logged once.

use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::core::sink::outage::OutageTracker;

/// How long after the last nack the broker counts as healthy. A queue at its length limit
/// alternates between nacks and confirms, which is one outage and not many.
const CALM_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    Down,
    Refused,
    Blocked,
    Rejecting,
}

impl Trouble {
    fn text(self) -> &'static str {
        match self {
            Trouble::Down => "cannot be reached",
            Trouble::Refused => "refuses the login",
            Trouble::Blocked => "blocks publishers because of a resource alarm",
            Trouble::Rejecting => "does not accept messages",
        }
    }
}

pub struct BrokerHealth {
    outage: OutageTracker<Trouble>,
    last_trouble_at: Option<Instant>,
}

impl BrokerHealth {
    pub fn new(address: String) -> Self {
        BrokerHealth {
            outage: OutageTracker::new(address),
            last_trouble_at: None,
        }
    }

    pub fn kind(&self) -> Option<Trouble> {
        self.outage.kind()
    }

    pub fn trouble(&self) -> Option<&str> {
        self.outage.text()
    }

    pub fn trouble_since(&self) -> Option<Instant> {
        self.outage.since()
    }

    pub fn take_error(&mut self) -> Option<String> {
        self.outage.take_error()
    }

    pub fn on_trouble(&mut self, now: Instant, kind: Trouble, reason: &str) {
        let before = self.kind();
        // A late nack says less than the state of the connection.
        if kind == Trouble::Rejecting && before.is_some_and(|known| known != kind) {
            return;
        }
        let text = self.outage.record(now, kind, kind.text(), reason);
        if before != Some(kind) {
            warn!("rabbitmq {text}; waiting");
        }
        self.last_trouble_at = Some(now);
    }

    /// Returns whether the outage is one of nacks, and the last of them is long enough ago.
    pub fn is_calm(&self, now: Instant) -> bool {
        let is_old = |at| now.duration_since(at) >= CALM_AFTER;
        self.kind() == Some(Trouble::Rejecting) && self.last_trouble_at.is_some_and(is_old)
    }

    pub fn recover(&mut self) {
        if self.outage.end() {
            info!(
                brokers = self.outage.address(),
                "rabbitmq accepts records again"
            );
        }
    }
}
