//! Why Kafka does not accept records: each change is logged once.

use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::core::send::Enqueue;
use crate::core::{Core, Now};

/// One broker may refuse us while others deliver: then a record or an answer arrives within this.
const LOCKED_OUT_AFTER: Duration = Duration::from_secs(2);

/// A login that is refused again and again is warned of no more often.
const REFUSED_AGAIN: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    Down,
    Refused,
    NoProducer,
    ProducerEnded,
    OwesReports,
}

impl Trouble {
    fn text(self) -> &'static str {
        match self {
            Trouble::Down => "cannot be reached",
            Trouble::Refused => "refuses the login (authentication)",
            Trouble::NoProducer => "cannot create a producer",
            Trouble::ProducerEnded => "the producer failed",
            Trouble::OwesReports => "records without a delivery report",
        }
    }
}

#[derive(Default)]
pub struct Kafka {
    trouble: Option<(Trouble, String)>,
    /// Since when there is any.
    since: Option<Instant>,
    /// What was last warned of, until its end is logged.
    logged: Option<Trouble>,
    /// When a refused login was last warned of.
    refused_at: Option<Instant>,
}

impl Kafka {
    pub fn trouble(&self) -> Option<&str> {
        self.trouble.as_ref().map(|(_, text)| text.as_str())
    }

    pub fn since(&self) -> Option<Instant> {
        self.since
    }

    /// No broker can be reached, or none lets us in.
    pub fn is_down(&self) -> bool {
        let kind = self.trouble.as_ref().map(|(kind, _)| *kind);
        matches!(kind, Some(Trouble::Down | Trouble::Refused))
    }

    /// The brokers refuse the login, and nothing arrives.
    pub fn is_locked_out(&self, now: Now) -> bool {
        let is_refused = matches!(self.trouble, Some((Trouble::Refused, _)));
        let since = self.since.filter(|_| is_refused);
        since.is_some_and(|since| now.since(since) >= LOCKED_OUT_AFTER)
    }
}

impl<P: Enqueue> Core<P> {
    pub(in crate::core) fn kafka_fails(&mut self, now: Now, kind: Trouble, reason: &str) {
        let kafka = &mut self.kafka;
        let before = kafka.trouble.as_ref().map(|(kind, _)| *kind);
        // Brokers that refuse the login count as down right after: the refusal says more.
        if before == Some(Trouble::Refused) && kind == Trouble::Down {
            return;
        }
        let text = format!("{}: {}: {reason}", self.settings.brokers, kind.text());
        // One broker may refuse us for long while records of the others arrive.
        let repeated = kind == Trouble::Refused
            && kafka
                .refused_at
                .is_some_and(|at| now.since(at) < REFUSED_AGAIN);
        if before != Some(kind) && kafka.logged != Some(kind) && !repeated {
            warn!("kafka {text}; waiting");
            kafka.logged = Some(kind);
            if kind == Trouble::Refused {
                kafka.refused_at = Some(now.instant);
            }
        }
        self.last_error = Some(text.clone());
        kafka.since.get_or_insert(now.instant);
        kafka.trouble = Some((kind, text));
    }

    /// A broker answered a question. While rows wait, that shows only that it can be reached.
    pub(in crate::core) fn kafka_answers(&mut self) {
        let topics = &self.sender.topics;
        if !topics
            .iter()
            .any(|(_, topic)| topic.awaits_acknowledgement())
        {
            self.kafka_works();
        } else if matches!(self.kafka.trouble, Some((Trouble::Down, _))) {
            (self.kafka.trouble, self.kafka.since) = (None, None);
        }
    }

    /// A record arrived, or the brokers answered and no row waits for them.
    pub(in crate::core) fn kafka_works(&mut self) {
        (self.kafka.trouble, self.kafka.since) = (None, None);
        if let Some(kind) = self.kafka.logged.take() {
            let brokers = &self.settings.brokers;
            match kind {
                // Another one may still refuse the login.
                Trouble::Refused => info!(
                    brokers,
                    "kafka accepts records again, or at least one broker does"
                ),
                _ => info!(brokers, "kafka accepts records again"),
            }
        }
    }
}
