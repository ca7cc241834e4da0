//! Copies what the core says of itself to where `/ready`, `/metrics` and `/api/status` read it, counts records,
//! and logs each change once. Nothing is decided here.

pub mod notices;
pub mod rate;
pub mod stalls;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tracing::{debug, info, warn};

use super::observer::{notices::Notices, rate::Rate, stalls::Stalls};
use crate::{
    core::{
        Core, Now,
        ledger::{ConfirmedLsn, Seq},
        send::{
            Report,
            lane::TopicState,
            outcomes::{Settled, Source},
        },
        sink::kafka::error_code::{Class, Code},
        wal::{pgoutput::message::StatusUpdate, position::Lsn},
    },
    observe::{
        metrics::{Metrics, TopicCounter},
        snapshot::{State, Streaming, UNANSWERED, WaitingTopic},
    },
    postgres::client::server_error::ServerError,
    sink::kafka::{errors::code_name, producer::Producer, tools::Tools},
};

/// Of a topic that has no room for more dead letters.
const STAY: &str = "; its dead letters have reached dead_letters.max_held_rows, so further rows stay in the slot, which retains WAL and \
    blocks other topics once in_flight_rows wait: create the topic or grant the right to write to it";

/// A topic that stays closed is named again this often, if more events wait for it.
const WARN_AGAIN: Duration = Duration::from_secs(60);

/// A closed topic as the log has it.
struct Warned {
    number: usize,
    reason: String,
    rows: usize,
    at: Instant,
}

/// The commands that repair topics, for the cluster as it is now.
pub type MakeTools = Box<dyn Fn() -> Tools + Send>;

/// Shows how the first attempts to reach a broker end.
pub struct Contact {
    state: Arc<State>,
    brokers: String,
}

impl Contact {
    pub fn failed(&self, reason: &str) {
        let mut state = self.state.lock();
        // A publisher's own trouble has its line in the log.
        let is_logged = state.kafka_trouble.is_some();
        let Some(known) = &mut state.kafka_unanswered else {
            return;
        };
        let text = format!("{}: {UNANSWERED}: {reason}", self.brokers);
        let is_first = std::mem::replace(known, text.clone()) == UNANSWERED;
        drop(state);
        if is_first && !is_logged {
            warn!("kafka {text}; waiting");
        }
    }

    pub fn answered(&self) {
        let known = self.state.lock().kafka_unanswered.take();
        if known.is_some_and(|known| known != UNANSWERED) {
            info!(brokers = self.brokers, "a broker has answered");
        }
    }
}

pub struct Observer {
    state: Arc<State>,
    metrics: Arc<Metrics>,
    not_ready_after: Duration,
    tools: MakeTools,
    counters: Vec<TopicCounter>,
    /// Of delivered records.
    rate: Rate,
    /// Of bytes of WAL.
    confirmed_rate: Rate,
    confirmed: Option<Lsn>,
    /// Topics that rows wait for, as they were warned of.
    warned: Vec<Warned>,
    notices: Notices,
    stalls: Stalls,
    /// Seconds that the server's clock is ahead of ours.
    ahead: f64,
    /// It was said that nothing is published.
    stands: bool,
    warned_ahead: bool,
    warned_old: bool,
}

impl Observer {
    pub fn new(
        state: Arc<State>,
        metrics: Arc<Metrics>,
        not_ready_after: Duration,
        tools: MakeTools,
    ) -> Self {
        Observer {
            state,
            metrics,
            not_ready_after,
            tools,
            counters: Vec::new(),
            rate: Rate::default(),
            confirmed_rate: Rate::default(),
            confirmed: None,
            warned: Vec::new(),
            notices: Notices::default(),
            stalls: Stalls::default(),
            ahead: 0.0,
            stands: false,
            warned_ahead: false,
            warned_old: false,
        }
    }

    /// No broker has answered yet.
    pub fn contact(&self, brokers: &str) -> Contact {
        self.state.lock().kafka_unanswered = Some(UNANSWERED.into());
        let (state, brokers) = (self.state.clone(), brokers.to_owned());
        Contact { state, brokers }
    }

    /// A producer got an answer, perhaps sooner than the attempts of [`Contact`].
    pub fn kafka_answered(&self) {
        self.state.lock().kafka_unanswered = None;
    }

    /// A new stream: what the last one had in the producer, or had sent before an older row, is sent again.
    pub fn begin(&mut self, core: &Core<Producer>, now: Now) {
        let ledger = &core.ledger;
        let again = ledger.enqueued() as u64 + ledger.settled_early();
        self.metrics.duplicates_possible.inc_by(again);
        self.state.lock().stream = Some(Streaming::begin(now.instant));
        (self.rate, self.confirmed_rate) = Default::default();
        self.confirmed = None;
    }

    pub fn end(&mut self, core: &mut Core<Producer>) {
        if let Some(error) = core.take_error() {
            self.state.set_last_error(error);
        }
        let mut state = self.state.lock();
        state.settled_rows = core.settled_rows();
        state.stream = None;
    }

    /// What became of one record.
    pub fn reported(&mut self, core: &Core<Producer>, settled: Settled, report: &Report, now: Now) {
        match report {
            Report::Delivered(row) => {
                self.rate.count(1);
                // A letter's event may be of last week, which says nothing of now.
                if row.is_row {
                    let latency = row.committed_at.seconds_until(now.time.into()) + self.ahead;
                    self.metrics.latency.observe(latency.max(0.0));
                }
                self.metrics.published_bytes.inc_by(row.sent_bytes);
                if let Some(number) = row.topic {
                    self.counter(core, number).inc();
                }
            }
            Report::Failed(failed) => {
                let code = code_name(*failed);
                debug!(seq = settled.seq.0, code, "not delivered");
                // A refused batch fails all its records, of which one may be the cause: an event's own failure is counted once
                // it is certain.
                if failed.class() == Class::Passing && *failed != Code::PurgeQueue {
                    self.metrics.delivery_failure(Class::Passing.name(), &code);
                }
                let may_have_arrived = failed.is_uncertain();
                self.metrics
                    .duplicates_possible
                    .inc_by(may_have_arrived.into());
                let text = format!("a record was not delivered: {code}");
                self.state.set_last_error(text);
            }
            Report::Stale => {}
        }
    }

    fn counter(&mut self, core: &Core<Producer>, number: usize) -> &TopicCounter {
        while self.counters.len() <= number {
            let name = &core.sender.topics.get(self.counters.len()).name;
            self.counters.push(self.metrics.topic(name));
        }
        &self.counters[number]
    }

    pub fn producer_ends(&self, source: Source) {
        if source == Source::Main {
            self.metrics.restart("producer");
        }
    }

    /// The server is told how far we are.
    pub fn confirms(&mut self, update: &StatusUpdate) {
        let confirmed = update.confirmed.map(ConfirmedLsn::lsn);
        if let (Some(now), Some(before)) = (confirmed, self.confirmed) {
            self.confirmed_rate.count(now.bytes() - before.bytes());
        }
        self.confirmed = confirmed;
    }

    pub fn notice(&mut self, notice: &ServerError, now: Now) {
        if notice.severity != "WARNING" {
            debug!(%notice, "notice from the server");
        } else if self.notices.warns(&notice.to_string(), now.instant) {
            warn!(%notice, routine = notice.routine, "warning from the server");
        }
    }

    /// After each turn of a stream.
    pub fn turn(&mut self, core: &mut Core<Producer>, now: Now) {
        let waiting = self.waiting_topics(core, now.instant);
        self.count_replaced_times(core);
        let dropped = core.sender.take_dropped_headers();
        self.metrics.dropped_headers.inc_by(dropped);
        if let rows @ 1.. = core.take_quiet_rows() {
            self.metrics.quiet_rows.inc_by(rows);
        }
        for (class, code) in core.sender.dead_letters.take_failures() {
            self.metrics.delivery_failure(class, &code);
        }
        if let Some(error) = core.take_error() {
            self.state.set_last_error(error);
        }
        let now = now.instant;
        let ledger = &core.ledger;
        let (oldest, boundary) = (ledger.first_from(Seq(0)), ledger.boundary());
        let mut state = self.state.lock();
        let state = &mut *state;
        self.ahead = state.behind.ahead();
        state.settled_rows = core.settled_rows();
        copy(&mut state.trouble, core.slot_error());
        copy(&mut state.kafka_trouble, core.kafka_trouble());
        state.kafka_trouble_since = core.kafka_trouble_since();
        state.stuck.take_if(|(commit, _)| boundary > Some(*commit));
        let Some(stream) = &mut state.stream else {
            return;
        };
        if stream.oldest.is_some() && stream.oldest != oldest {
            state.behind.progress(now);
            (stream.waits, stream.cause) = (None, None);
        }
        if let Some(settled_lsn) = ledger.settled_lsn() {
            state.behind.pass(settled_lsn, now);
        }
        if oldest.is_some() && state.behind.waits(now).is_none() {
            state.behind.reach(ledger.received(), now);
        }
        stream.received = ledger.received();
        stream.confirmed = core.reported_confirmed();
        stream.in_flight_rows = ledger.rows();
        stream.in_flight_bytes = ledger.bytes();
        stream.oldest = oldest;
        // A letter's event may be of last week.
        let row = ledger.oldest().filter(|row| row.letter.is_none());
        stream.oldest_commit = row.map(|row| row.committed_at);
        stream.checked = core.verified_at();
        (stream.suspended, stream.turned) = (core.suspended_since(), now);
        stream.last_server_message = core.last_message_at();
        stream.waiting_topics = waiting;
        stream.dead_letters = core.letter_counts();
        stream.held_keys = core.sender.dead_letters.held_keys() as u64;
        copy(&mut stream.dead_letter_error, core.dead_letter_error());
    }

    /// Several times a second. Logs once that nothing is published, with what the oldest event waits for, and
    /// once that it is over.
    pub fn tick(&mut self, core: &mut Core<Producer>, now: Now) {
        if let Some(text) = self.notices.over(now.instant) {
            info!("the server's warning has ended: {text}");
        }
        let is_down = core.kafka_trouble().is_some();
        self.stalls.log(&core.sender.topics, is_down, now.instant);
        let mut state = self.state.lock();
        if let Some(stream) = &mut state.stream {
            stream.events_per_second = self.rate.per_second();
            stream.confirmed_bytes_per_second = self.confirmed_rate.per_second();
            stream.server_warning = self.notices.repeated().map(str::to_owned);
        }
        if state.behind.stands(now.instant) < self.not_ready_after {
            drop(state);
            if std::mem::take(&mut self.stands) {
                info!("events are published again");
            }
            return;
        }
        if let Some(stream) = &mut state.stream {
            if stream.waits.is_none() {
                stream.waits = stream.oldest.and_then(|seq| core.named(seq));
            }
            let topic = stream.oldest.and_then(|seq| core.ledger.row(seq)?.topic);
            let topic = topic.map(|number| core.sender.topics.get(number));
            stream.cause = topic.and_then(|topic| topic.stall_reason(now.instant, Duration::ZERO));
        }
        if !std::mem::replace(&mut self.stands, true)
            && let Some(reason) = state.standstill(self.not_ready_after)
        {
            warn!("{reason}");
        }
    }

    /// Records whose timestamp is not their row's time: counted, and logged once for each reason.
    fn count_replaced_times(&mut self, core: &mut Core<Producer>) {
        if let Some((count, mapping)) = core.sender.take_ahead() {
            self.metrics.replaced_times("ahead", count);
            if !std::mem::replace(&mut self.warned_ahead, true) {
                warn!(
                    table = %mapping.table,
                    "rows have a time later than their commit; their records get the commit's time. `walpost check` shows whether the \
                     column lacks a time zone"
                );
            }
        }
        if let Some((count, topic)) = core.sender.take_stamped() {
            self.metrics.replaced_times("old", count);
            if !std::mem::replace(&mut self.warned_old, true) {
                let topic = &core.sender.topics.get(topic).name;
                info!(
                    %topic,
                    "events are so old that their topic would soon delete them (retention.ms); their records get the time of sending, and \
                     header occurred_at has their own time"
                );
            }
        }
    }

    /// Topics that events wait for, as rows or as letters, until they take records. Each reason is warned
    /// of once, then the number of events each minute.
    pub fn waiting_topics(&mut self, core: &Core<Producer>, now: Instant) -> Vec<WaitingTopic> {
        let mut waiting = Vec::new();
        for (number, topic) in core.sender.topics.to_ask() {
            let since = topic.since.or(topic.closed_since);
            let letters = if topic.has_letters { topic.letters } else { 0 };
            let rows = topic.waiting.len() + letters as usize;
            let (Some(since), 1..) = (since, rows) else {
                continue;
            };
            if topic.state == TopicState::Unasked {
                continue;
            }
            let mut reason = topic.reason().to_owned();
            if core.sender.stays_in_slot(number) {
                reason += STAY;
            }
            let name = &topic.name;
            match self
                .warned
                .iter_mut()
                .find(|earlier| earlier.number == number)
            {
                Some(earlier) if earlier.reason == reason => {
                    if earlier.rows != rows && now.duration_since(earlier.at) >= WARN_AGAIN {
                        (earlier.rows, earlier.at) = (rows, now);
                        warn!(topic = %name, reason, rows, letters, "rows still wait for their topic");
                    }
                }
                earlier => {
                    let fix = (self.tools)().open(name, &topic.state);
                    warn!(topic = %name, reason, fix, "rows wait for their topic");
                    let warned = Warned {
                        number,
                        reason: reason.clone(),
                        rows,
                        at: now,
                    };
                    match earlier {
                        Some(earlier) => *earlier = warned,
                        None => self.warned.push(warned),
                    }
                }
            }
            if letters > 0 {
                reason +=
                    "; its events become dead letters, which are published once it accepts records";
            }
            waiting.push(WaitingTopic {
                topic: name.to_string(),
                reason,
                rows,
                since: since.time,
                holds_slot: !topic.waiting.is_empty(),
            });
        }
        let topics = &core.sender.topics;
        self.warned.retain(|earlier| {
            let topic = topics.get(earlier.number);
            if topic.is_on_trial() {
                return true;
            }
            if topic.state == TopicState::Open {
                info!(topic = %topic.name, "the topic accepts records again");
            }
            topic.is_closed() && (topic.has_letters || !topic.waiting.is_empty())
                || topic.state == TopicState::Unasked
        });
        waiting
    }
}

fn copy(to: &mut Option<String>, from: Option<&str>) {
    if to.as_deref() != from {
        *to = from.map(str::to_owned);
    }
}

#[cfg(test)]
mod tests;
