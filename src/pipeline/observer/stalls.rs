//! Partitions that acknowledge no records: a line in the log for each topic and reason, and one when it is over.

use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::core::send::lane::Topics;

/// The election of a leader takes less.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// A reason that changes is logged no more often.
const WARN_AGAIN: Duration = Duration::from_secs(60);

struct Warned {
    topic: usize,
    reason: String,
    at: Instant,
}

#[derive(Default)]
pub struct Stalls(Vec<Warned>);

impl Stalls {
    /// `is_down`: Kafka as a whole is in trouble, which has its own line.
    pub fn log(&mut self, topics: &Topics, is_down: bool, now: Instant) {
        self.0.retain(|warned| {
            let topic = topics.get(warned.topic);
            let lasts = topic.stall(now).is_some();
            if !lasts {
                info!(topic = %topic.name, "no partition of the topic is stalled any more");
            }
            lasts
        });
        for (number, topic) in topics.iter().filter(|_| !is_down) {
            let known = self.0.iter().position(|warned| warned.topic == number);
            if known.is_some_and(|known| now - self.0[known].at < WARN_AGAIN) {
                continue;
            }
            let Some(reason) = topic.stall_reason(now, WARN_AFTER) else {
                continue;
            };
            let before = known.map(|known| self.0.swap_remove(known).reason);
            if before.as_ref() != Some(&reason) {
                warn!("kafka: {reason}; waiting");
            }
            let (topic, at) = (number, now);
            self.0.push(Warned { topic, reason, at });
        }
    }
}
