//! Why RabbitMQ accepts no messages. Each change is logged once.

use std::time::{Duration, Instant};

use tracing::{info, warn};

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

struct Outage {
    kind: Trouble,
    text: String,
    /// When it began, perhaps as another kind.
    since: Instant,
    last_seen: Instant,
}

pub struct BrokerHealth {
    address: String,
    outage: Option<Outage>,
    last_error: Option<String>,
}

impl BrokerHealth {
    pub fn new(address: String) -> Self {
        BrokerHealth {
            address,
            outage: None,
            last_error: None,
        }
    }

    pub fn kind(&self) -> Option<Trouble> {
        self.outage.as_ref().map(|outage| outage.kind)
    }

    pub fn trouble(&self) -> Option<&str> {
        self.outage.as_ref().map(|outage| outage.text.as_str())
    }

    pub fn trouble_since(&self) -> Option<Instant> {
        self.outage.as_ref().map(|outage| outage.since)
    }

    pub fn take_error(&mut self) -> Option<String> {
        self.last_error.take()
    }

    pub fn on_trouble(&mut self, now: Instant, kind: Trouble, reason: &str) {
        // A late nack says less than the state of the connection.
        if kind == Trouble::Rejecting && self.kind().is_some_and(|known| known != kind) {
            return;
        }
        let text = format!("{}: {}: {reason}", self.address, kind.text());
        if self.kind() != Some(kind) {
            warn!("rabbitmq {text}; waiting");
        }
        self.last_error = Some(text.clone());
        self.outage = Some(Outage {
            kind,
            text,
            since: self.trouble_since().unwrap_or(now),
            last_seen: now,
        });
    }

    /// Returns whether the outage is one of nacks, and the last of them is long enough ago.
    pub fn is_calm(&self, now: Instant) -> bool {
        self.outage.as_ref().is_some_and(|outage| {
            outage.kind == Trouble::Rejecting && now.duration_since(outage.last_seen) >= CALM_AFTER
        })
    }

    pub fn recover(&mut self) {
        if self.outage.take().is_some() {
            info!(brokers = self.address, "rabbitmq accepts records again");
        }
    }
}
