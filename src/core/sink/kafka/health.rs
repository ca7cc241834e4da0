//! Why the cluster as a whole accepts no records. Each change is logged once.

use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::core::sink::outage::OutageTracker;

/// One broker may refuse the login while others deliver. A record or an answer then arrives within
/// this time.
const LOCKED_OUT_AFTER: Duration = Duration::from_secs(2);

/// The client reports a pause some seconds after its start, and the next one as long after its end.
const THROTTLING_HOLDS: Duration = Duration::from_secs(10);

/// The shortest time between two warnings of a refused login, or of throttling.
const WARN_AGAIN: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterTrouble {
    Down,
    Refused,
    NoProducer,
    ProducerEnded,
    OwesReports,
    SlowCommit,
}

impl ClusterTrouble {
    fn text(self) -> &'static str {
        match self {
            ClusterTrouble::Down => "cannot be reached",
            ClusterTrouble::Refused => "refuses the login (authentication)",
            ClusterTrouble::NoProducer => "cannot create a producer",
            ClusterTrouble::ProducerEnded => "the producer failed",
            ClusterTrouble::OwesReports => "records without a delivery report",
            ClusterTrouble::SlowCommit => "a transaction is not committed yet",
        }
    }
}

pub struct ClusterHealth {
    outage: OutageTracker<ClusterTrouble>,
    /// The last warning, until its end is logged.
    logged: Option<ClusterTrouble>,
    refusal_logged_at: Option<Instant>,
    /// What a quota does, and until when that is taken to last.
    throttling: Option<(String, Instant)>,
    throttling_logged_at: Option<Instant>,
}

impl ClusterHealth {
    pub fn new(brokers: String) -> Self {
        ClusterHealth {
            outage: OutageTracker::new(brokers),
            logged: None,
            refusal_logged_at: None,
            throttling: None,
            throttling_logged_at: None,
        }
    }

    pub fn trouble(&self) -> Option<&str> {
        self.outage.text()
    }

    pub fn trouble_since(&self) -> Option<Instant> {
        self.outage.since()
    }

    /// Returns whether no broker can be reached, or none accepts the login.
    pub fn is_down(&self) -> bool {
        matches!(
            self.outage.kind(),
            Some(ClusterTrouble::Down | ClusterTrouble::Refused)
        )
    }

    /// Returns whether the brokers refuse the login, and nothing arrives.
    pub fn is_locked_out(&self, now: Instant) -> bool {
        let has_lasted = |since| now.duration_since(since) >= LOCKED_OUT_AFTER;
        self.outage.kind() == Some(ClusterTrouble::Refused)
            && self.outage.since().is_some_and(has_lasted)
    }

    pub fn take_error(&mut self) -> Option<String> {
        self.outage.take_error()
    }

    pub fn on_trouble(&mut self, now: Instant, kind: ClusterTrouble, reason: &str) {
        let before = self.outage.kind();
        // Brokers that refuse the login are reported as down right after, which says less.
        if before == Some(ClusterTrouble::Refused) && kind == ClusterTrouble::Down {
            return;
        }
        let text = self.outage.record(now, kind, kind.text(), reason);
        // One broker may refuse the login for long, while each record of the others ends the outage.
        let is_recent = |at| now.duration_since(at) < WARN_AGAIN;
        let is_repeated =
            kind == ClusterTrouble::Refused && self.refusal_logged_at.is_some_and(is_recent);
        if before != Some(kind) && self.logged != Some(kind) && !is_repeated {
            warn!("kafka {text}; waiting");
            self.logged = Some(kind);
            if kind == ClusterTrouble::Refused {
                self.refusal_logged_at = Some(now);
            }
        }
    }

    /// Notes what a slow commit waits for, unless other trouble explains it.
    pub fn on_slow_commit(&mut self, now: Instant, reason: &str) {
        if self
            .outage
            .kind()
            .is_none_or(|kind| kind == ClusterTrouble::SlowCommit)
        {
            let reason = self.throttling(now).unwrap_or(reason).to_owned();
            self.on_trouble(now, ClusterTrouble::SlowCommit, &reason);
        }
    }

    pub fn on_throttled(&mut self, now: Instant, broker: &str, pause: Duration) {
        let text = format!(
            "broker {broker} throttles this client for a quota: raise the producer_byte_rate or request_percentage of its user or client id"
        );
        if self
            .throttling_logged_at
            .is_none_or(|at| now.duration_since(at) >= WARN_AGAIN)
        {
            warn!(pause_ms = pause.as_millis(), "kafka {text}");
            self.throttling_logged_at = Some(now);
        }
        self.outage.record_error(text.clone());
        self.throttling = Some((text, now + pause + THROTTLING_HOLDS));
    }

    /// Returns which broker holds the client back for a quota.
    pub fn throttling(&self, now: Instant) -> Option<&str> {
        let (text, until) = self.throttling.as_ref()?;
        (now < *until).then_some(text)
    }

    /// Notes that a broker can be reached, which does not show that it accepts records.
    pub fn on_reached(&mut self) {
        if self.outage.kind() == Some(ClusterTrouble::Down) {
            self.outage.end();
        }
    }

    /// Ends the outage: a record was delivered, or a broker answered and no row waits for one.
    #[inline]
    pub fn on_success(&mut self) {
        self.outage.end();
        if let Some(kind) = self.logged.take() {
            self.log_recovery(kind);
        }
    }

    #[cold]
    fn log_recovery(&self, kind: ClusterTrouble) {
        let brokers = self.outage.address();
        if kind == ClusterTrouble::Refused {
            info!(
                brokers,
                "kafka accepts records again, or at least one broker does"
            );
        } else {
            info!(brokers, "kafka accepts records again");
        }
    }
}
