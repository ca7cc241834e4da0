//! What the broker's confirms have shown about one topic's messages, and so which of them may share
//! a channel with other topics.
//!
//! This is no part of the guarantees: a wrong assumption costs duplicates and time, never an event.

use std::collections::HashSet;

use super::message::Message;

/// Bodies up to this size are assumed to be below any broker's limit. Without such a floor, each
/// message of a growing series would go alone.
const SMALL: usize = 64 << 10;

/// The most routes that are remembered as doubtful. A routing key may differ for each message.
const MOST_DOUBTS: usize = 1024;

#[derive(Default)]
pub struct Evidence {
    /// The exchanges that have taken a message.
    exchanges: HashSet<String>,
    /// The largest body that was confirmed.
    largest: usize,
    /// Exchange and routing key of messages that failed, until one with the same is confirmed alone.
    doubts: HashSet<(String, String)>,
}

impl Evidence {
    /// Returns whether a message like this one was confirmed.
    pub fn covers(&self, message: &Message) -> bool {
        message.body().len() <= self.largest.max(SMALL)
            && self.exchanges.contains(message.exchange())
            && (self.doubts.is_empty() || !self.doubts.contains(&route(message)))
    }

    /// Notes a message that was confirmed alone. Returns whether its route was in doubt.
    pub fn confirm(&mut self, message: &Message) -> bool {
        self.largest = self.largest.max(message.body().len());
        self.exchanges.insert(message.exchange().to_owned());
        self.doubts.remove(&route(message))
    }

    /// Notes that the message's route may be at fault. Returns false if there is no room for that.
    pub fn doubt(&mut self, message: &Message) -> bool {
        let route = route(message);
        if self.doubts.len() >= MOST_DOUBTS {
            return self.doubts.contains(&route);
        }
        self.doubts.insert(route);
        true
    }

    /// Forgets the confirms, because the broker or its settings may have changed.
    pub fn forget(&mut self) {
        self.exchanges.clear();
        self.largest = 0;
    }
}

fn route(message: &Message) -> (String, String) {
    (message.exchange().into(), message.routing_key().into())
}
