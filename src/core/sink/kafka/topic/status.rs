//! Whether a topic takes records, according to the brokers' metadata and to the records' own errors.
//!
//! | state | entered | records |
//! |---|---|---|
//! | `Unasked` | at first, when a record finds no such topic or partition, and when metadata lacks an open topic | wait for metadata |
//! | `Open` | by metadata | are sent |
//! | `Missing` | by metadata | are not taken |
//! | `Denied`, `Unsupported` | by metadata or by a refused record | are not taken |
//! | `Open`, on trial | by metadata, [`TRIAL_AFTER`] a refusal that it does not explain | are sent one at a time |
//!
//! A topic is *closed* while it is `Missing`, `Denied` or `Unsupported`. Metadata does not show every
//! cause of a refusal, so only a record can show that such a cause is gone. Until one is acknowledged,
//! the topic is *on trial*.
//!
//! One answer never closes an open topic, because a broker that has just started may not have it yet.
//! But if the topic is missing, its records wait for a second answer: it may return with other partitions.

use std::time::{Duration, Instant};

use crate::core::sink::{
    Closure, ClosureKind, LaneId, LaneState, Report,
    kafka::{error_code::Code, partition_health::Health},
};

/// How long a refusal that the metadata does not explain keeps its topic closed.
pub const TRIAL_AFTER: Duration = Duration::from_secs(30);

/// How long the brokers are asked about a closed topic that nothing waits for.
pub const FORGET_AFTER: Duration = Duration::from_secs(600);

/// What the brokers say about a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicMetadata {
    pub state: TopicState,
    /// The number of partitions, or 0 if that is unknown.
    pub partitions: usize,
    /// The leader and the replicas of each partition, as far as they are known.
    pub health: Vec<Health>,
    /// Why a missing topic was not created.
    pub not_created: Option<&'static Closure>,
    /// The id changes when the topic is created again. Some brokers give none.
    pub id: Option<String>,
}

impl TopicMetadata {
    pub fn new(state: TopicState, partitions: usize) -> Self {
        TopicMetadata {
            state,
            partitions,
            health: Vec::new(),
            not_created: None,
            id: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicState {
    /// The brokers have not answered yet.
    Unasked,
    Open,
    Missing,
    /// The login may not write to the topic, or may not even describe it.
    Denied,
    /// The topic's brokers do not take records of this format.
    Unsupported,
}

impl TopicState {
    /// Returns the state after a record failed with a code of `Class::Setup`. Only metadata can
    /// show that a topic is missing.
    pub fn after(code: Code) -> Self {
        match code {
            Code::TopicAuthorizationFailed => TopicState::Denied,
            Code::UnsupportedForMessageFormat | Code::UnsupportedCompressionType => {
                TopicState::Unsupported
            }
            _ => TopicState::Unasked,
        }
    }

    /// Returns whether the topic refuses records although it may exist.
    pub fn refuses_records(self) -> bool {
        matches!(self, TopicState::Denied | TopicState::Unsupported)
    }

    pub fn lane_state(self) -> LaneState {
        match self {
            TopicState::Unasked => LaneState::Unknown,
            TopicState::Open => LaneState::Open,
            TopicState::Missing => LaneState::Closed(&Closure {
                kind: ClosureKind::Missing,
                code: "UNKNOWN_TOPIC_OR_PARTITION",
                text: "the topic does not exist",
            }),
            TopicState::Denied => LaneState::Closed(&Closure {
                kind: ClosureKind::Denied,
                code: "TOPIC_AUTHORIZATION_FAILED",
                text: "not authorised to write to the topic",
            }),
            TopicState::Unsupported => LaneState::Closed(&Closure {
                kind: ClosureKind::Unsupported,
                code: "UNSUPPORTED_FOR_MESSAGE_FORMAT",
                text: "the topic's brokers refuse records of this format; the usual cause is compression: set \"compression.type\" in \
                       kafka.properties to \"none\" or to a type that they support",
            }),
        }
    }
}

#[derive(Debug)]
pub struct TopicStatus {
    state: TopicState,
    /// When a refused record closed the topic. An acknowledgement clears this, and so does metadata
    /// that explains the refusal.
    refused_at: Option<Instant>,
    closed_since: Option<Instant>,
    /// Why a missing topic was not created.
    not_created: Option<&'static Closure>,
    /// The state in the newest metadata. It does not close an open topic, but explains its stall.
    answered: TopicState,
    /// When the last request for metadata ended, with or without an answer.
    asked_at: Option<Instant>,
    /// The metadata is fetched again whatever its age.
    is_doubted: bool,
}

impl Default for TopicStatus {
    fn default() -> Self {
        TopicStatus {
            state: TopicState::Unasked,
            refused_at: None,
            closed_since: None,
            not_created: None,
            answered: TopicState::Unasked,
            asked_at: None,
            is_doubted: false,
        }
    }
}

impl TopicStatus {
    pub fn state(&self) -> TopicState {
        self.state
    }

    #[inline]
    pub fn is_open(&self) -> bool {
        self.state == TopicState::Open
    }

    #[inline]
    pub fn is_closed(&self) -> bool {
        !matches!(self.state, TopicState::Unasked | TopicState::Open)
    }

    #[inline]
    pub fn is_on_trial(&self) -> bool {
        self.is_open() && self.refused_at.is_some()
    }

    /// Returns whether the topic is open, and the newest metadata had it.
    pub fn is_listed(&self) -> bool {
        self.is_open() && self.answered == TopicState::Open
    }

    /// Returns whether the topic is open, and this metadata lacks it.
    pub fn is_withdrawn_by(&self, answer: &TopicMetadata) -> bool {
        self.is_open() && answer.state == TopicState::Missing
    }

    pub fn is_long_closed(&self, now: Instant) -> bool {
        self.closed_since
            .is_some_and(|since| now.duration_since(since) >= FORGET_AFTER)
    }

    /// Returns the state in the newest metadata, which may differ from the one in use.
    pub fn answered(&self) -> TopicState {
        self.answered
    }

    pub fn asked_at(&self) -> Option<Instant> {
        self.asked_at
    }

    pub fn is_doubted(&self) -> bool {
        self.is_doubted
    }

    /// Returns the state as the dispatcher has it for the topic's queue, its lane.
    pub fn lane_state(&self) -> LaneState {
        if self.is_on_trial() {
            LaneState::Trial
        } else if let (TopicState::Missing, Some(why)) = (self.state, self.not_created) {
            LaneState::Closed(why)
        } else {
            self.state.lane_state()
        }
    }

    /// Returns the report of a state that does not come from metadata.
    pub fn inferred_report(&self, lane: LaneId) -> Report {
        Report::Lane {
            lane,
            state: self.lane_state(),
            is_checked: false,
        }
    }

    /// Notes that a request for metadata has ended, with or without an answer.
    pub fn on_request_ended(&mut self, now: Instant) {
        self.asked_at = Some(now);
        self.is_doubted = false;
    }

    /// Applies new metadata. Returns whether it decides the state, which it does unless the topic stays open.
    pub fn on_metadata(&mut self, now: Instant, answer: &TopicMetadata) -> bool {
        self.not_created = answer.not_created;
        self.answered = answer.state;
        if self.is_withdrawn_by(answer) {
            self.forget(now);
            return true;
        }
        if self.is_open() {
            return false;
        }
        if answer.state != TopicState::Open {
            self.refused_at = None;
        }
        let is_trial_due = |refused_at| now.duration_since(refused_at) >= TRIAL_AFTER;
        if self.refused_at.is_none_or(is_trial_due) {
            self.set_state(now, answer.state);
        }
        true
    }

    /// Holds the topic's records back until new metadata arrives, and returns the lane's state.
    pub fn close(&mut self, now: Instant, state: TopicState) -> LaneState {
        // Only metadata changes the state of a topic that refuses records.
        if !self.state.refuses_records() {
            if state.refuses_records() {
                self.refused_at = Some(now);
            }
            self.set_state(now, state);
        }
        self.lane_state()
    }

    /// Notes that a record was acknowledged that was sent alone. Returns whether that ends a trial.
    pub fn end_trial(&mut self) -> bool {
        self.refused_at.take().is_some() && self.is_open()
    }

    /// Treats the topic as a new one, which is asked about when its next event comes.
    pub fn forget(&mut self, now: Instant) {
        self.set_state(now, TopicState::Unasked);
    }

    /// Has the metadata fetched again, whatever its age.
    pub fn doubt(&mut self) {
        self.is_doubted = true;
    }

    fn set_state(&mut self, now: Instant, state: TopicState) {
        self.state = state;
        self.closed_since = self.is_closed().then(|| self.closed_since.unwrap_or(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_topic_has_the_code_of_the_record_that_fails_for_it() {
        for (state, code) in [
            (TopicState::Missing, Code::UnknownTopicOrPartition),
            (TopicState::Denied, Code::TopicAuthorizationFailed),
            (TopicState::Unsupported, Code::UnsupportedForMessageFormat),
        ] {
            let LaneState::Closed(closure) = state.lane_state() else {
                panic!("{state:?} is not closed");
            };
            assert_eq!(closure.code, code.name());
        }
    }
}
