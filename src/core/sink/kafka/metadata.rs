//! Decides which topics the brokers are asked about and when, and gives each topic its answer. At
//! most one request for metadata and one for settings are in flight, each of a bounded size.

use std::time::{Duration, Instant};

use tracing::debug;

use super::{
    ClusterView, Enqueue, KafkaCommand, TopicMetadata, TopicState,
    mode::DeliveryMode,
    partitions::STALLED_AFTER,
    topic::{Topic, by_lane},
    topic_settings::TopicSettings,
};
use crate::{
    core::{
        random::Random,
        sink::{Backlog, LaneId, Report},
    },
    fault,
};

/// The shortest and the longest pause between two lookups of topics that are not open.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// The pause after a request without an answer. The producer reconnects by itself.
const UNANSWERED_PAUSE: Duration = Duration::from_millis(500);

/// The time between two searches for open topics whose metadata is too old.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How often metadata is fetched while records without a key flow, which avoid unhealthy partitions.
const HEALTH_MAX_AGE: Duration = Duration::from_secs(10);

/// The most topics in one request for metadata: a template can make any number of wrong names.
const MAX_QUESTIONS: usize = 200;

/// The most topics in one request for settings.
const MAX_SETTINGS: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicQuestion {
    pub lane: LaneId,
    pub name: Box<str>,
    /// The topic was asked about before.
    pub again: bool,
    /// The topic is missing or refuses records, so no producer's record waits for the answer.
    pub is_closed: bool,
    /// The number of partitions that all producers have learned; 0 unless the topic is open.
    pub partitions: usize,
    /// The answer must also say whether the right to write has been granted.
    pub is_denied: bool,
    /// The topic may open only with that right: a transaction does not tell which of its topics is denied.
    pub needs_right: bool,
    /// The topic is not open, and rows or dead letters wait for it.
    pub is_awaited: bool,
}

impl TopicQuestion {
    fn new(lane: LaneId, topic: &Topic, again: bool) -> Self {
        TopicQuestion {
            lane,
            name: topic.name().into(),
            again,
            is_closed: topic.status().is_closed(),
            partitions: described_partitions(topic),
            is_denied: topic.status().state() == TopicState::Denied,
            needs_right: false,
            is_awaited: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    /// For topics that are not open, or for none.
    Lookup,
    /// For open topics. It does not delay the next lookup.
    Refresh,
}

pub struct MetadataRequests {
    pending: Option<Request>,
    are_settings_pending: bool,
    /// Topics from this index on were never asked about.
    first_new: usize,
    /// The index at which the next round over the closed topics begins.
    round_start: usize,
    next_lookup_at: Instant,
    next_refresh_at: Instant,
}

impl MetadataRequests {
    pub fn new(now: Instant) -> Self {
        MetadataRequests {
            pending: None,
            are_settings_pending: false,
            first_new: 0,
            round_start: 0,
            next_lookup_at: now,
            next_refresh_at: now,
        }
    }

    /// Issues the requests that are due.
    pub(super) fn poll<P: Enqueue>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        mode: &DeliveryMode,
        backlog: &impl Backlog,
    ) {
        let topics = &cluster.topics;
        let has_trouble = cluster.health.trouble().is_some();
        let main = cluster.producers.main();
        let mut lookup = main.and_then(|_| self.next_lookup(now, topics, backlog, has_trouble));
        for question in lookup.iter_mut().flatten() {
            question.needs_right = mode.is_exactly_once();
        }
        // Refreshes go on during a drain: only metadata ends a request to a silent broker early.
        let max_age = cluster.partitioner.refresh;
        let questions = lookup.or_else(|| self.next_refresh(now, topics, max_age));
        cluster
            .commands
            .extend(questions.map(KafkaCommand::AskTopics));
        let wanted = self.next_settings(&mut cluster.topics);
        cluster.commands.extend(wanted.map(KafkaCommand::AskLimits));
    }

    /// Returns the questions about topics that are not open: at once for a new topic, otherwise
    /// every few seconds.
    ///
    /// While the cluster `has_trouble` it may return an empty list, which asks whether any broker
    /// answers. With no record to send, nothing else would show the end of the trouble.
    fn next_lookup(
        &mut self,
        now: Instant,
        topics: &[Topic],
        backlog: &impl Backlog,
        has_trouble: bool,
    ) -> Option<Vec<TopicQuestion>> {
        let is_due = now >= self.next_lookup_at;
        if self.pending.is_some() || (!is_due && topics.len() == self.first_new) {
            return None;
        }
        // A closed topic is asked about although nothing waits. A dead letter may come due, and
        // would fail for a state that is out of date.
        let wanted = by_lane(topics).filter(|(lane, topic)| match topic.status().state() {
            TopicState::Open => false,
            _ if topic.name().is_empty() => false,
            _ => topic.status().is_closed() || backlog.is_needed(*lane),
        });
        let (mut next, mut closed): (Vec<_>, Vec<_>) =
            wanted.partition(|(_, topic)| topic.status().state() == TopicState::Unasked);
        let start = closed.partition_point(|(lane, _)| lane.index() < self.round_start);
        closed.rotate_left(start);
        next.append(&mut closed);
        let (asked, left_out) = next.split_at(next.len().min(MAX_QUESTIONS));
        let Some((last, _)) = asked.last() else {
            self.pending = (has_trouble && is_due).then_some(Request::Lookup);
            return self.pending.map(|_| Vec::new());
        };
        let first_new = self.first_new;
        let mut left_out = left_out.iter().map(|(lane, _)| lane.index());
        let next_new = left_out.find(|index| *index >= first_new);
        self.first_new = next_new.unwrap_or(topics.len());
        self.round_start = last.index() + 1;
        self.pending = Some(Request::Lookup);
        let question = |&(lane, topic): &(LaneId, &Topic)| TopicQuestion {
            is_awaited: backlog.is_needed(lane),
            ..TopicQuestion::new(lane, topic, lane.index() < first_new)
        };
        Some(asked.iter().map(question).collect())
    }

    /// Returns the questions about open topics, which may have more partitions by now, or some that
    /// accept no records. `max_age`: how long a count of partitions is used.
    fn next_refresh(
        &mut self,
        now: Instant,
        topics: &[Topic],
        max_age: Duration,
    ) -> Option<Vec<TopicQuestion>> {
        if self.pending.is_some() || now < self.next_refresh_at {
            return None;
        }
        self.next_refresh_at = now + REFRESH_INTERVAL;
        let questions: Vec<_> = by_lane(topics)
            .filter(|(_, topic)| needs_refresh(now, topic, max_age))
            .take(MAX_QUESTIONS)
            .map(|(lane, topic)| TopicQuestion::new(lane, topic, true))
            .collect();
        self.pending = (!questions.is_empty()).then_some(Request::Refresh);
        self.pending.map(|_| questions)
    }

    /// Ends the request for metadata, and reports the topics' states. Returns whether a broker answered.
    pub(super) fn on_metadata<P>(
        &mut self,
        now: Instant,
        cluster: &mut ClusterView<P>,
        answers: Vec<(LaneId, Option<TopicMetadata>)>,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) -> bool {
        let answered = answers.iter().filter(|(_, it)| it.is_some()).count();
        self.schedule_lookup(now, answered == answers.len(), &mut cluster.random);
        for (lane, answer) in answers {
            let topic = &mut cluster.topics[lane.index()];
            let before = topic.status().state();
            if topic.on_metadata(now, answer) {
                reports.push(Report::Lane {
                    lane,
                    state: topic.status().lane_state(),
                    is_checked: true,
                });
            }
            if topic.status().state() != before {
                let rows = backlog.waiting(lane);
                debug!(topic = %topic.name(), rows, state = ?topic.status().state(), "topic metadata received");
            }
        }
        answered > 0
    }

    /// `is_complete`: each topic of the last request has an answer.
    fn schedule_lookup(&mut self, now: Instant, is_complete: bool, random: &mut Random) {
        let pause = if is_complete {
            planted_pause().unwrap_or_else(|| pause(random))
        } else {
            UNANSWERED_PAUSE
        };
        if self.pending.take() != Some(Request::Refresh) {
            self.next_lookup_at = now + pause;
        }
    }

    /// Lets the next lookup begin at once.
    pub fn hurry(&mut self, now: Instant) {
        self.next_lookup_at = now;
    }

    /// Ends a request without topics.
    pub fn on_ping(&mut self, now: Instant, random: &mut Random) {
        self.pending = None;
        self.next_lookup_at = now + pause(random);
    }

    /// Returns the open topics whose settings are wanted.
    fn next_settings(&mut self, topics: &mut [Topic]) -> Option<Vec<(LaneId, String)>> {
        if self.are_settings_pending {
            return None;
        }
        let mut wanted = Vec::new();
        for (lane, topic) in (0..).map(LaneId::new).zip(topics) {
            if wanted.len() < MAX_SETTINGS
                && topic.status().state() == TopicState::Open
                && topic.settings_mut().begin_request()
            {
                wanted.push((lane, topic.name().to_owned()));
            }
        }
        self.are_settings_pending = !wanted.is_empty();
        self.are_settings_pending.then_some(wanted)
    }

    pub fn on_settings(
        &mut self,
        now: Instant,
        topics: &mut [Topic],
        answers: Vec<(LaneId, TopicSettings)>,
    ) {
        self.are_settings_pending = false;
        for (lane, settings) in answers {
            topics[lane.index()].settings_mut().on_answer(now, settings);
        }
    }
}

/// Returns the newest number of partitions of an open topic, in use or not. Any other topic has 0.
fn described_partitions(topic: &Topic) -> usize {
    if !topic.status().is_open() {
        return 0;
    }
    let pending = topic.resizing().pending_count();
    pending.unwrap_or(topic.partitions().count())
}

/// Returns whether an open topic's metadata is too old.
fn needs_refresh(now: Instant, topic: &Topic, max_age: Duration) -> bool {
    let status = topic.status();
    let asked_at = match status.asked_at() {
        Some(asked_at) if status.is_open() => asked_at,
        _ => return false,
    };
    let age = now.duration_since(asked_at);
    status.is_doubted()
        || age >= max_age
        || (age >= HEALTH_MAX_AGE && topic.partitions().chosen_at() >= Some(asked_at))
        || (age >= STALLED_AFTER && topic.stalled_partition(now).is_some())
}

/// A planted fault, which the simulator must find: a closed topic is asked about without a pause.
fn planted_pause() -> Option<Duration> {
    fault!(AskAtOnce).then_some(Duration::ZERO)
}

fn pause(random: &mut Random) -> Duration {
    PAUSE.0 + random.up_to(PAUSE.1 - PAUSE.0)
}
