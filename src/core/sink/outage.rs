//! The time in which a broker as a whole accepts no records. Each sink has its own kinds of cause,
//! and its own rules for when an outage ends and what is logged.

use std::time::Instant;

struct Outage<Kind> {
    kind: Kind,
    text: String,
    /// When it began, perhaps as another kind.
    since: Instant,
}

/// The current outage, and the newest error, which outlasts it.
pub struct OutageTracker<Kind> {
    address: String,
    current: Option<Outage<Kind>>,
    last_error: Option<String>,
}

impl<Kind: Copy> OutageTracker<Kind> {
    pub fn new(address: String) -> Self {
        OutageTracker {
            address,
            current: None,
            last_error: None,
        }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn kind(&self) -> Option<Kind> {
        self.current.as_ref().map(|outage| outage.kind)
    }

    pub fn text(&self) -> Option<&str> {
        self.current.as_ref().map(|outage| outage.text.as_str())
    }

    pub fn since(&self) -> Option<Instant> {
        self.current.as_ref().map(|outage| outage.since)
    }

    /// Begins an outage, or gives the current one a new cause. Returns its text.
    pub fn record(&mut self, now: Instant, kind: Kind, summary: &str, reason: &str) -> &str {
        let text = format!("{}: {summary}: {reason}", self.address);
        self.record_error(text.clone());
        let since = self.since().unwrap_or(now);
        &self.current.insert(Outage { kind, text, since }).text
    }

    /// Ends the outage, and returns whether there was one.
    #[inline]
    pub fn end(&mut self) -> bool {
        self.current.take().is_some()
    }

    pub fn record_error(&mut self, text: String) {
        self.last_error = Some(text);
    }

    pub fn take_error(&mut self) -> Option<String> {
        self.last_error.take()
    }
}
