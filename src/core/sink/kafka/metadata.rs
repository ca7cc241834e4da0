//! Which topics the brokers are asked about, and when their rows have waited long enough.

use std::time::{Duration, Instant};

use tracing::debug;

use crate::core::{Command, Core, Now};
use crate::core::{
    send::{
        Enqueue,
        lane::{Answer, Topic, TopicState},
    },
    sink::kafka::topic_settings::TopicSettings,
};

/// A topic that does not accept records is asked for again after something between these.
const AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// Without an answer at all the next question comes sooner: the producer reconnects by itself.
const UNANSWERED: Duration = Duration::from_millis(500);

/// Time between two looks for open topics whose metadata is too old.
const REFRESH_LOOK: Duration = Duration::from_secs(1);

/// Topics that are asked about in one turn: a template may make any number of names that are no topics.
const ASKED_AT_ONCE: usize = 200;

/// Topics whose settings are asked for in one question.
const MOST_TOPICS: usize = 1000;

/// Rows of a topic that is closed for so long make room for others, should they take half of it.
const OVERFLOWING_FOR: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicQuestion {
    pub number: usize,
    pub name: Box<str>,
    /// It was asked for before.
    pub again: bool,
    /// The answer must also say whether the right to write has been granted.
    pub is_denied: bool,
}

pub struct Questions {
    /// Waits for an answer.
    asks_topics: bool,
    asks_limits: bool,
    /// Topics below this number were asked for at least once.
    asked: usize,
    /// Where the next turn begins.
    turn: usize,
    next_at: Instant,
    refresh_at: Instant,
    /// The open question is about open topics, and does not delay the next one about others.
    refreshes: bool,
}

impl Questions {
    pub fn new(now: Instant) -> Self {
        Questions {
            asks_topics: false,
            asks_limits: false,
            asked: 0,
            turn: 0,
            next_at: now,
            refresh_at: now,
            refreshes: false,
        }
    }
}

impl<P: Enqueue> Core<P> {
    /// At once for a new topic, otherwise every few seconds.
    pub(in crate::core) fn ask_topics(&mut self, now: Now) {
        let (questions, topics) = (&mut self.questions, &self.sender.topics);
        let known = topics.len();
        let is_early = known == questions.asked && now.instant < questions.next_at;
        if questions.asks_topics || is_early || self.sender.main().is_none() {
            return;
        }
        if topics.to_ask().next().is_none() {
            // With nothing to send, nothing else would tell that it is over.
            if self.kafka.trouble().is_some() && now.instant >= questions.next_at {
                questions.asks_topics = true;
                self.commands.push(Command::AskTopics(Vec::new()));
            }
            return;
        }
        let asked = questions.asked;
        let question = |(number, topic): (usize, &Topic)| TopicQuestion {
            number,
            name: topic.name.clone(),
            again: number < asked,
            is_denied: topic.state == TopicState::Denied,
        };
        // Those that are known to be closed come last, and in turn.
        let is_unasked = |(_, topic): &(usize, &Topic)| topic.state == TopicState::Unasked;
        let (unasked, closed): (Vec<_>, Vec<_>) = topics.to_ask().partition(is_unasked);
        let turn = closed.partition_point(|(number, _)| *number < questions.turn);
        let closed = closed[turn..].iter().chain(&closed[..turn]);
        let next: Vec<_> = unasked.iter().chain(closed).copied().collect();
        let count = next.len().min(ASKED_AT_ONCE);
        let is_new = |(number, _): &&(usize, &Topic)| *number >= asked;
        let left_out = next[count..].iter().find(is_new);
        questions.asked = left_out.map_or(known, |(number, _)| *number);
        questions.turn = next[count - 1].0 + 1;
        questions.asks_topics = true;
        let asks = next[..count].iter().copied().map(question).collect();
        self.commands.push(Command::AskTopics(asks));
    }

    /// Open topics may get more partitions, and their partitions may stop accepting records.
    pub(in crate::core) fn refresh_topics(&mut self, now: Now) {
        let questions = &mut self.questions;
        let is_early = now.instant < questions.refresh_at;
        if questions.asks_topics || is_early || self.sender.main().is_none() {
            return;
        }
        questions.refresh_at = now.instant + REFRESH_LOOK;
        let due = self.sender.topics.to_refresh(now.instant);
        let question = |(number, topic): (usize, &Topic)| TopicQuestion {
            number,
            name: topic.name.clone(),
            again: true,
            is_denied: false,
        };
        let asks: Vec<_> = due.take(ASKED_AT_ONCE).map(question).collect();
        if !asks.is_empty() {
            (questions.asks_topics, questions.refreshes) = (true, true);
            self.commands.push(Command::AskTopics(asks));
        }
    }

    pub(in crate::core) fn on_reached(&mut self, now: Now, reached: bool) {
        self.questions.asks_topics = false;
        self.questions.next_at = now.instant + AGAIN.0 + self.random.up_to(AGAIN.1 - AGAIN.0);
        if reached {
            self.kafka_answers();
        }
    }

    pub(in crate::core) fn on_topics(&mut self, now: Now, answers: Vec<(usize, Option<Answer>)>) {
        let pause = match answers.iter().any(|(_, answer)| answer.is_none()) {
            true => UNANSWERED,
            false if crate::faults::is_on(crate::faults::ASK_AT_ONCE) => Duration::ZERO,
            false => AGAIN.0 + self.random.up_to(AGAIN.1 - AGAIN.0),
        };
        self.questions.asks_topics = false;
        if !std::mem::take(&mut self.questions.refreshes) {
            self.questions.next_at = now.instant + pause;
        }
        self.sender.now = now;
        let is_answered = answers.iter().any(|(_, answer)| answer.is_some());
        for (number, answer) in answers {
            let Some(answer) = answer else {
                self.sender.topics.asked(number, now.instant);
                continue;
            };
            if self.sender.answered(&mut self.ledger, number, answer) {
                let topic = self.sender.topics.get(number);
                debug!(topic = %topic.name, rows = topic.waiting.len(), state = ?topic.state, "topic metadata received");
            }
        }
        if is_answered {
            self.kafka_answers();
        }
    }

    pub(in crate::core) fn ask_limits(&mut self) {
        if self.questions.asks_limits {
            return;
        }
        let topics = &mut self.sender.topics;
        let mut wanted = Vec::new();
        while wanted.len() < MOST_TOPICS
            && let Some(number) = topics.take_wanted_limit()
        {
            wanted.push((number, topics.get(number).name.to_string()));
        }
        if !wanted.is_empty() {
            self.questions.asks_limits = true;
            self.commands.push(Command::AskLimits(wanted));
        }
    }

    pub(in crate::core) fn on_limits(&mut self, now: Now, answers: Vec<(usize, TopicSettings)>) {
        self.questions.asks_limits = false;
        for (number, settings) in answers {
            self.sender.topics.limited(number, settings, now.instant);
        }
    }

    /// Topics that stayed closed for too long, or whose rows leave no room for the others.
    pub(in crate::core) fn give_up_on_topics(&mut self, now: Now) {
        self.sender.topics.monitor_closed(now);
        let settings = &self.settings;
        let waiting = self.sender.topics.waiting_closed();
        // Before an undecodable transaction they hold up everything, and no stream lasts for `setup_retry_for`.
        let is_overflowing = waiting > 0
            && (!self.has_stream()
                || 2 * waiting >= settings.in_flight_rows
                || 2 * self.ledger.bytes() >= settings.in_flight_bytes);
        let overdue = |topic: &Topic| {
            let waited = now.since(topic.since?.instant);
            let closed = now.since(topic.closed_since?.instant);
            let is_late =
                waited >= settings.setup_retry_for || (is_overflowing && closed >= OVERFLOWING_FOR);
            (!topic.waiting.is_empty() && is_late).then_some(waited)
        };
        let found = self
            .sender
            .topics
            .to_ask()
            .filter(|(number, _)| !self.sender.stays_in_slot(*number))
            .find_map(|(number, topic)| Some((number, overdue(topic)?)));
        if let Some((number, waited)) = found {
            self.sender.give_up(&mut self.ledger, number, Some(waited));
        }
    }
}
