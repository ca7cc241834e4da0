//! Decides which missing topics are created, and which state the sink gets for them meanwhile.
//!
//! # Invariants
//!
//! - The topics that were created, that may have been, or that are in flight are at most `limit`.
//! - A topic's state is withheld only while it waits for its first attempt, during that attempt, and for [`BETWEEN_ATTEMPTS`] after a
//!   success. So the rows of a topic that never appears still become dead letters.
//!
//! # Example
//!
//! The limit is 1, and topics `a` and `b` are missing. `a` is attempted, and `b` waits. If another shard was first, `a` does
//! not count, and `b` is attempted next. Otherwise `b` is missing because of the limit.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use crate::core::sink::{Closure, ClosureKind};

/// The time between two attempts for one topic, in which the brokers' metadata also gets a new topic.
const BETWEEN_ATTEMPTS: Duration = Duration::from_secs(10);

/// Returns the closure of a missing topic, with a text that names the cause.
pub const fn missing(text: &'static str) -> Closure {
    Closure {
        kind: ClosureKind::Missing,
        code: "UNKNOWN_TOPIC_OR_PARTITION",
        text,
    }
}

const PAST_LIMIT: Closure = missing(
    "the topic does not exist, and this process has created as many topics as kafka.create_topics.limit allows",
);

/// The result of an attempt to create a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Creation {
    Created,
    /// Another client was first.
    Exists,
    Refused(&'static Closure),
    /// The topic may have been created.
    Unanswered(&'static Closure),
}

/// The state that the sink gets for a topic that the metadata lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing: the topic is expected to appear.
    #[default]
    Withheld,
    /// The topic is missing, with the reason why it was not created if there is one.
    Missing(Option<&'static Closure>),
}

pub struct Creations {
    limit: usize,
    /// The topics that were created, or may have been.
    counted: HashSet<String>,
    in_flight: HashSet<String>,
    /// When each topic's last attempt ended, and its verdict since.
    attempted: HashMap<String, (Instant, Verdict)>,
}

impl Creations {
    pub fn new(limit: usize) -> Self {
        Creations {
            limit,
            counted: HashSet::new(),
            in_flight: HashSet::new(),
            attempted: HashMap::new(),
        }
    }

    /// Judges a missing topic that events wait for, and adds it to `to_create` if an attempt is due.
    pub fn on_missing(
        &mut self,
        now: Instant,
        topic: &str,
        to_create: &mut Vec<String>,
    ) -> Verdict {
        let is_counted = self.counted.contains(topic);
        if !is_counted && self.counted.len() >= self.limit {
            return Verdict::Missing(Some(&PAST_LIMIT));
        }
        let verdict = match self.attempted.get(topic) {
            None => Verdict::Withheld,
            Some((ended, verdict)) if now.duration_since(*ended) < BETWEEN_ATTEMPTS => {
                return *verdict;
            }
            // The topic was deleted again, or has not appeared.
            Some((_, Verdict::Withheld)) => Verdict::Missing(None),
            Some((_, verdict)) => *verdict,
        };
        let has_room = is_counted || self.counted.len() + self.in_flight.len() < self.limit;
        if has_room && self.in_flight.insert(topic.to_owned()) {
            to_create.push(topic.to_owned());
        }
        verdict
    }

    pub fn on_attempted(&mut self, now: Instant, topic: String, creation: Creation) {
        self.in_flight.remove(&topic);
        if matches!(creation, Creation::Created | Creation::Unanswered(_)) {
            self.counted.insert(topic.clone());
        }
        let verdict = match creation {
            Creation::Refused(why) | Creation::Unanswered(why) => Verdict::Missing(Some(why)),
            _ if self.attempted.contains_key(&topic) => Verdict::Missing(None),
            Creation::Created | Creation::Exists => Verdict::Withheld,
        };
        self.attempted.insert(topic, (now, verdict));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DENIED: Closure = missing("denied");

    /// Returns the verdict, and whether an attempt begins.
    fn judge(creations: &mut Creations, now: Instant, topic: &str) -> (Verdict, bool) {
        let mut to_create = Vec::new();
        let verdict = creations.on_missing(now, topic, &mut to_create);
        (verdict, to_create == [topic])
    }

    #[test]
    fn only_topics_that_may_be_ours_count_towards_the_limit() {
        let (creations, now) = (&mut Creations::new(1), Instant::now());
        for (topic, creation) in [
            ("raced", Creation::Exists),
            ("refused", Creation::Refused(&DENIED)),
            ("unanswered", Creation::Unanswered(&DENIED)),
        ] {
            assert_eq!(judge(creations, now, topic), (Verdict::Withheld, true));
            assert_eq!(judge(creations, now, topic), (Verdict::Withheld, false));
            assert_eq!(judge(creations, now, "last"), (Verdict::Withheld, false));
            creations.on_attempted(now, topic.into(), creation);
        }
        let past_limit = Verdict::Missing(Some(&PAST_LIMIT));
        assert_eq!(judge(creations, now, "last"), (past_limit, false));
        assert!(judge(creations, now + BETWEEN_ATTEMPTS, "unanswered").1);
    }

    #[test]
    fn a_refused_topic_is_attempted_again_after_a_pause() {
        let (creations, now) = (&mut Creations::new(1), Instant::now());
        judge(creations, now, "t");
        creations.on_attempted(now, "t".into(), Creation::Refused(&DENIED));
        let denied = Verdict::Missing(Some(&DENIED));
        assert_eq!(judge(creations, now, "t"), (denied, false));
        assert_eq!(
            judge(creations, now + BETWEEN_ATTEMPTS, "t"),
            (denied, true)
        );
    }

    #[test]
    fn a_topic_that_never_appears_is_missing() {
        let (creations, now) = (&mut Creations::new(1), Instant::now());
        judge(creations, now, "t");
        creations.on_attempted(now, "t".into(), Creation::Exists);
        assert_eq!(judge(creations, now, "t"), (Verdict::Withheld, false));
        let (later, missing) = (now + BETWEEN_ATTEMPTS, Verdict::Missing(None));
        assert_eq!(judge(creations, later, "t"), (missing, true));
        creations.on_attempted(later, "t".into(), Creation::Exists);
        assert_eq!(judge(creations, later, "t"), (missing, false));
    }
}
