//! Copies the engine's state to the snapshot that `/ready`, `/metrics` and `/api/status` read,
//! counts records, and logs each change of state once. Publishing never depends on it.

mod closed_lanes;
mod contact;
mod notices;
mod rate;
mod stalls;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use tracing::{debug, info, warn};

use self::{
    closed_lanes::ClosedLanes, contact::ContactReport, notices::Notices, rate::Rate, stalls::Stalls,
};
use crate::{
    core::{
        Activity, Engine, Now, Status,
        dispatch::{Delivered, Outcome},
        lane::{LaneId, Lanes},
        ledger::{Ledger, RowState, Seq},
        receipt::Found,
        sink::{Class, FailedAttempt, Sink},
        wal::position::Lsn,
    },
    observe::{
        metrics::{Metrics, TopicCounter},
        snapshot::{NOT_DELIVERED, State, Streaming, WaitingTopic},
    },
    postgres::client::server_error::ServerError,
    sink::Fixes,
};

/// The shortest time between two log lines about published dead letters.
const REDELIVERY_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Subjects that are made of columns may be without number.
const REPORTED_SCHEMA_ERRORS: usize = 20;

pub struct Observer {
    state: Arc<State>,
    metrics: Arc<Metrics>,
    not_ready_after: Duration,
    /// The counter of published records for each lane, by its index.
    published: Vec<TopicCounter>,
    record_rate: Rate,
    /// Seconds by which the server's clock is ahead of this machine's.
    clock_skew: f64,
    closed_lanes: ClosedLanes,
    notices: Notices,
    stalls: Stalls,
    /// Dead letters that were published since the last log line about them.
    redelivered: u64,
    redelivery_logged_at: Option<Instant>,
    /// A record was acknowledged since the last update of the snapshot.
    has_published: bool,
    standstill_logged_at: Option<Instant>,
    has_logged_future_times: bool,
    has_logged_old_times: bool,
    untaken_logged_at: Option<Instant>,
}

impl Observer {
    pub fn new(
        state: Arc<State>,
        metrics: Arc<Metrics>,
        sink_name: &'static str,
        fixes: Fixes,
        not_ready_after: Duration,
    ) -> Self {
        state.lock().sink_name = sink_name;
        Observer {
            state,
            metrics,
            not_ready_after,
            published: Vec::new(),
            record_rate: Rate::default(),
            clock_skew: 0.0,
            closed_lanes: ClosedLanes::new(fixes),
            notices: Notices::default(),
            stalls: Stalls::default(),
            redelivered: 0,
            redelivery_logged_at: None,
            has_published: false,
            standstill_logged_at: None,
            has_logged_future_times: false,
            has_logged_old_times: false,
            untaken_logged_at: None,
        }
    }

    pub fn announce_no_dead_letters(&mut self) {
        self.closed_lanes.announce_no_dead_letters();
    }

    /// Reports that no broker has replied yet, and returns the handle that reports from then on.
    pub fn contact(&self, address: &str) -> ContactReport {
        ContactReport::begin(self.state.clone(), address)
    }

    /// Counts the rows of the last stream that the next one sends again: those in the sink, and those
    /// settled before an older row.
    pub fn count_repeats(&self, ledger: &Ledger) {
        let repeated = ledger.window().rows_in_sink() as u64 + ledger.window().settled_early();
        self.metrics.add_possible_duplicates(repeated);
    }

    /// Announces what the receipts say about the events from `start` on.
    pub fn on_receipts(&self, topic: &str, start: Lsn, found: &Found) {
        match found.doubt {
            Some(doubt) => {
                self.metrics.add_receipt_doubt();
                self.state.add_receipt_doubt(start, doubt.to_string());
                warn!(
                    topic,
                    "events since {start} may arrive twice, because {doubt}"
                );
            }
            None => info!(
                topic,
                skipped = found.delivered.events(),
                "receipts read; delivery is exactly once"
            ),
        }
    }

    pub fn begin(&mut self, now: Now) {
        self.state.lock().stream = Some(Streaming::begin(now.instant));
        self.record_rate = Rate::default();
    }

    pub fn end(&mut self, engine: &mut Engine<impl Sink>, now: Now) {
        self.on_activity(engine.take_activity(), engine.lanes());
        let mut state = self.state.lock();
        state.settled_rows = engine.status(now).settled_rows;
        state.stream = None;
        // Without a stream nothing would end this error. `ContactReport` still reports brokers that do not answer.
        state.sink_error = None;
        state.sink_error_since = None;
    }

    /// Counts the outcome of one record.
    #[inline]
    pub fn on_outcome(&mut self, lanes: &Lanes, outcome: &Outcome, arrived_at: Timestamp) {
        match outcome {
            Outcome::Delivered(record) => self.on_delivered(lanes, record, arrived_at),
            Outcome::Failed(attempt) => self.on_failed(attempt),
        }
    }

    fn on_delivered(&mut self, lanes: &Lanes, record: &Delivered, arrived_at: Timestamp) {
        self.record_rate.count(1);
        self.has_published = true;
        // The event of a dead letter may be weeks old, which is no latency of the pipeline.
        if record.is_row {
            let latency = record.committed_at.seconds_until(arrived_at.into()) + self.clock_skew;
            self.metrics.observe_latency(latency.max(0.0));
        } else {
            self.redelivered += 1;
            self.metrics.add_redelivered();
        }
        self.metrics.add_published_bytes(record.sent_bytes);
        if let Some(lane) = record.lane {
            while self.published.len() <= lane.index() {
                let name = lanes[LaneId::new(self.published.len())].name();
                self.published.push(self.metrics.topic(name));
            }
            self.published[lane.index()].inc();
        }
    }

    fn on_failed(&self, attempt: &FailedAttempt) {
        let code = &attempt.code;
        debug!(seq = attempt.seq.0, code, "not delivered");
        // A refused batch fails all its records, so an event's own failure is counted only once it
        // is certain, in `on_activity`.
        if attempt.is_outage {
            self.metrics.delivery_failure(Class::Transient.name(), code);
        }
        self.metrics
            .add_possible_duplicates(attempt.may_have_arrived.into());
        self.state
            .set_last_error(format!("{NOT_DELIVERED}: {code}"));
    }

    pub fn on_notice(&mut self, notice: &ServerError, now: Now) {
        if notice.severity != "WARNING" {
            debug!(%notice, "notice from the server");
        } else if self.notices.add(&notice.to_string(), now.instant) {
            warn!(%notice, routine = notice.routine, "warning from the server");
        }
    }

    /// Updates the metrics and the snapshot after a turn of the engine.
    pub fn turn(&mut self, engine: &mut Engine<impl Sink>, now: Now) {
        let activity = engine.take_activity();
        let lanes = engine.lanes();
        let stays_in_slot = |lane| engine.dead_letters().stays_in_slot(lanes, lane);
        let waiting = self.closed_lanes.update(lanes, stays_in_slot, now.instant);
        self.on_activity(activity, lanes);
        self.update_snapshot(engine.ledger(), &engine.status(now), waiting, now.instant);
    }

    fn on_activity(&mut self, activity: Activity, lanes: &Lanes) {
        let metrics = &self.metrics;
        if let Some((count, mapping)) = activity.times_ahead {
            metrics.replaced_times("ahead", count);
            if !std::mem::replace(&mut self.has_logged_future_times, true) {
                warn!(
                    table = %mapping.table,
                    "rows have a time later than their commit; their records get the commit's time. `walpost check` shows whether the \
                     column lacks a time zone"
                );
            }
        }
        if let Some((count, lane)) = activity.sink.restamped {
            metrics.replaced_times("old", count);
            if !std::mem::replace(&mut self.has_logged_old_times, true) {
                info!(
                    topic = %lanes[lane].name(),
                    "old events get the time of sending, and header occurred_at has their own time. That applies after half of the topic's \
                     retention.ms, or after 5 minutes if walpost cannot read that setting, for which it needs the right DescribeConfigs"
                );
            }
        }
        for _ in 0..activity.sink.restarts {
            metrics.restart("producer");
        }
        metrics.add_dropped_headers(activity.dropped_headers);
        metrics.add_quiet_rows(activity.quiet_rows);
        for (class, code) in activity.failures {
            metrics.delivery_failure(class, &code);
        }
        if let Some(error) = activity.error {
            self.state.set_last_error(error);
        }
        if activity.untaken_messages > 0 {
            self.on_untaken_messages(activity.untaken_messages);
        }
    }

    /// Each slot of a database sees every message, so one that another slot takes is no loss.
    fn on_untaken_messages(&mut self, count: u64) {
        let go_elsewhere = {
            let state = self.state.lock();
            let record = state
                .slot
                .as_ref()
                .and_then(|(facts, _)| facts.state.record());
            record.is_some_and(|record| record.messages_go_elsewhere)
        };
        if go_elsewhere {
            return;
        }
        self.metrics.add_untaken_messages(count);
        if self
            .untaken_logged_at
            .is_none_or(|at| at.elapsed().as_secs() >= 60)
        {
            self.untaken_logged_at = Some(Instant::now());
            warn!(
                count,
                "events of walpost.emit were not published, because no publisher takes them: add an [[outbox]] with \
                 messages = true"
            );
        }
    }

    fn update_snapshot(
        &mut self,
        ledger: &Ledger,
        status: &Status<'_>,
        waiting: Vec<WaitingTopic>,
        now: Instant,
    ) {
        let (oldest, boundary) = (
            ledger.window().first_from(Seq(0)),
            ledger.progress().boundary(),
        );
        let state = &mut *self.state.lock();
        self.clock_skew = state.behind.ahead();
        state.settled_rows = status.settled_rows;
        update_text(&mut state.trouble, status.slot_error);
        update_text(&mut state.sink_error, status.sink_error);
        state.sink_error_since = status.sink_error_since;
        state.stuck.take_if(|(commit, _)| boundary > Some(*commit));
        let Some(stream) = &mut state.stream else {
            return;
        };
        if stream.oldest.is_some() && stream.oldest != oldest {
            state.behind.progress(now);
            (stream.waits, stream.cause) = (None, None);
        }
        if let Some(settled_lsn) = ledger.rows_settled_lsn() {
            state.behind.pass(settled_lsn, now);
        }
        if oldest.is_some() && state.behind.waits(now).is_none() {
            state.behind.reach(ledger.progress().received(), now);
        }
        if std::mem::take(&mut self.has_published) {
            stream.published_at = Some(now);
        }
        stream.received = ledger.progress().received();
        stream.confirmed = status.reported_lsn;
        stream.in_flight_rows = ledger.window().rows();
        stream.in_flight_bytes = ledger.window().bytes();
        stream.oldest = oldest;
        // The event of a dead letter may be weeks old, which is no lag of the pipeline.
        let row = ledger.window().oldest().filter(|row| row.letter.is_none());
        stream.oldest_commit = row.map(|row| row.committed_at);
        stream.checked = status.verified_at;
        (stream.suspended, stream.turned) = (status.suspended_since, now);
        stream.last_server_message = status.last_message_at;
        stream.waiting_topics = waiting;
        stream.dead_letters = status.dead_letter_counts;
        stream.held_keys = status.held_keys as u64;
        update_text(&mut stream.dead_letter_error, status.dead_letter_error);
    }

    pub fn events_per_second(&mut self) -> f64 {
        self.record_rate.per_second()
    }

    /// Updates the rates, and logs the conditions that begin or end with time.
    pub fn tick(&mut self, engine: &mut Engine<impl Sink>, now: Now) {
        if let Some(text) = self.notices.take_ended(now.instant) {
            info!("the server's warning has ended: {text}");
        }
        self.stalls.log(engine.lanes(), engine.sink(), now);
        if let Some(stream) = &mut self.state.lock().stream {
            stream.events_per_second = self.record_rate.per_second();
            let oldest = engine.ledger().window().oldest();
            stream.is_storing_oldest = oldest.is_some_and(|row| row.state == RowState::Storing);
            let progress = engine.ledger().progress();
            stream.is_beyond_reserve = progress.verified_lsn() > Some(progress.reserved());
            stream.standbys = engine.standby_report(now);
            stream.held_commit = engine.held_commit();
            stream.server_warning = self.notices.repeated().map(str::to_owned);
            let errors: BTreeSet<_> = engine.schemas().troubles().collect();
            let errors = errors.into_iter().take(REPORTED_SCHEMA_ERRORS);
            stream.schema_errors = errors.map(str::to_owned).collect();
        }
        self.report_standstill(engine, now);
        self.report_redelivered(now.instant);
    }

    /// Logs a count, because a topic that opens can release thousands of dead letters.
    fn report_redelivered(&mut self, now: Instant) {
        let is_due = |at| now.saturating_duration_since(at) >= REDELIVERY_LOG_INTERVAL;
        if self.redelivered > 0 && self.redelivery_logged_at.is_none_or(is_due) {
            let count = std::mem::take(&mut self.redelivered);
            info!(count, "dead letters were published");
            self.redelivery_logged_at = Some(now);
        }
    }

    /// Logs once what the oldest row waits for, and once that the wait has ended.
    fn report_standstill(&mut self, engine: &mut Engine<impl Sink>, now: Now) {
        let mut state = self.state.lock();
        let stands = state.behind.stands(now.instant);
        if let Some(stream) = &mut state.stream
            && stands >= self.not_ready_after.min(stalls::WARN_AFTER)
        {
            let lane = stream
                .oldest
                .and_then(|seq| engine.ledger().window().row(seq)?.lane);
            stream.cause = lane.and_then(|lane| {
                let stall = engine.sink().stall(now.instant, lane)?;
                Some(stalls::explain(&stall, engine.lanes()[lane].name()))
            });
        }
        if stands < self.not_ready_after {
            let logged = self.standstill_logged_at.take().zip(state.stream.as_ref());
            let end = logged.map(|(at, stream)| describe_standstill_end(stream, at));
            drop(state);
            if let Some(end) = end {
                info!("{end}");
            }
            return;
        }
        if let Some(stream) = &mut state.stream
            && stream.waits.is_none()
        {
            stream.waits = stream.oldest.and_then(|seq| engine.describe_row(now, seq));
        }
        if self.standstill_logged_at.is_none()
            && let Some(reason) = state.standstill(self.not_ready_after)
        {
            self.standstill_logged_at = Some(now.instant);
            warn!("{reason}");
        }
    }
}

/// Says how a standstill has ended. The rows that waited may have become dead letters.
fn describe_standstill_end(stream: &Streaming, logged_at: Instant) -> String {
    if let Some(waiting) = stream.waiting_topics.first() {
        let topic = &waiting.topic;
        format!("the standstill is over, but events of topic {topic} are still not published")
    } else if stream.published_at > Some(logged_at) {
        "events are published again".into()
    } else {
        "the standstill is over, but no event has been published yet".into()
    }
}

/// Copies a text only if it has changed, as this runs at each turn.
fn update_text(to: &mut Option<String>, from: Option<&str>) {
    if to.as_deref() != from {
        *to = from.map(str::to_owned);
    }
}

#[cfg(test)]
mod tests;
