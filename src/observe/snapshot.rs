//! The state of a pipeline that `/ready`, `/metrics` and `/api/status` report. The publisher, the
//! driver and the monitor connection write it, and the HTTP server reads it.

mod backfill;
mod behind;
mod reason;

use std::{
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use self::reason::{NOT_READY_REASONS, not_ready_reason};
use self::{backfill::BackfillCount, behind::Behind};
use super::{
    delayed::DelayedStatus, forecast::Forecast, lag_trend::LagTrend, marking::MarkingStatus,
};
use crate::{
    base::error::Stop,
    config::Guarantee,
    core::{
        dead_letter::messages::DeadLetterCounts,
        ledger::{Seq, row_count},
        session::{commit_gate::HeldCommit, standbys::StandbyReport},
        wal::position::{Lsn, PgTime},
    },
    observe::pause_note,
    postgres::slot::facts::{Backfill, SlotFacts},
};

/// Begins the last error if that is the failure of one record.
pub const NOT_DELIVERED: &str = "a record was not delivered";

/// The slot is checked every 10 s at least, and a check may take as long.
const CHECK_LIMIT: Duration = Duration::from_secs(30);

/// Without rows to send, a sink's error counts after this long. An idle sink retries sooner.
const SINK_ERROR_LIMIT: Duration = Duration::from_secs(15);

/// A publisher that was paused, or has reconnected, sends again after the next check: that takes less.
const SUSPENDED_LIMIT: Duration = Duration::from_secs(2);

/// The log has the older ones.
const KEPT_DOUBTS: usize = 10;

/// A walsender that works for this long without passing any WAL is inside one large transaction.
const LARGE_AFTER: Duration = Duration::from_secs(2);

/// A healthy synchronous standby confirms a commit sooner.
const HELD_COMMIT_LIMIT: Duration = Duration::from_secs(1);

const STARTING: &str = "starting";

pub const UNANSWERED: &str = "no broker has answered yet";

/// The current role of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Not connected, or still taking the locks.
    None,
    /// Another process holds the slot or the table.
    Standby,
    /// Holds the locks and the stream.
    Publisher,
}

/// A topic whose rows wait, and why.
#[derive(Clone, Debug)]
pub struct WaitingTopic {
    pub topic: String,
    pub reason: String,
    pub rows: usize,
    pub since: jiff::Timestamp,
    /// Some of them wait as rows, not as dead letters, so the slot stays before them.
    pub holds_slot: bool,
    /// The command that makes the topic accept records.
    pub fix: Option<String>,
}

/// A start of exactly-once delivery that could use no receipts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReceiptDoubt {
    pub at: Timestamp,
    /// Events from this position on may arrive twice.
    pub since_lsn: Lsn,
    pub cause: String,
}

#[derive(Clone, Debug)]
pub struct Snapshot {
    pub started_at: Timestamp,
    pub role: Role,
    /// `None` between two streams.
    pub stream: Option<Streaming>,
    /// Why there is no stream, or why the slot check fails; cleared when it works again.
    pub trouble: Option<String>,
    /// The publisher waits for an operator, and `trouble` says why.
    pub is_paused: bool,
    /// What `auto_recover` does about the pause, or why it does nothing.
    pub pause_note: Option<String>,
    /// The cause of the last pause, without the repair that `trouble` has.
    pub pause_cause: String,
    /// Names two hosts that are both primaries with the slot, and what this process does meanwhile.
    pub two_primaries: Option<String>,
    /// How far the search for the first row of a backfill is.
    pub search: Option<String>,
    /// Commit LSN of a transaction that the server cannot decode, and what to do about it; cleared once
    /// the slot is past it.
    pub stuck: Option<(Lsn, String)>,
    /// The kind of broker, as messages name it.
    pub sink_name: &'static str,
    /// Why the sink accepts no records; cleared by the next delivery or reply.
    pub sink_error: Option<String>,
    pub sink_error_since: Option<Instant>,
    /// Why no broker answers this process; cleared by the next answer.
    pub sink_unanswered: Option<String>,
    /// For how long, if one has answered before.
    pub sink_silent_seconds: Option<u64>,
    /// The last trouble and when it was, for `status`; stays when it is over.
    pub last_error: Option<(String, Timestamp)>,
    /// The result of the last check, and its time; `None` while the monitor connection is down.
    pub slot: Option<(SlotFacts, Instant)>,
    /// Bytes that the server spilled between the last two checks.
    pub just_spilled: u64,
    pub behind: Behind,
    pub forecast: Forecast,
    pub lag_trend: LagTrend,
    /// When the slot was last seen to come near its limit.
    pub danger: Option<Instant>,
    /// When it was last seen to come near its idle timeout. Unlike `danger`, that does not pause clean-up.
    pub idle_danger: Option<Instant>,
    /// Rows settled since the start of the process.
    pub settled_rows: u64,
    pub backfill: BackfillCount,
    /// Empty unless this process publishes.
    pub delayed: Vec<DelayedStatus>,
    /// One for each table whose rows are marked as sent, while this process marks them.
    pub marking: Vec<MarkingStatus>,
    /// `None` until the publisher is set up.
    pub guarantee: Option<Guarantee>,
    /// The latest of this process, oldest first.
    pub receipt_doubts: Vec<ReceiptDoubt>,
}

/// What belongs to one stream.
#[derive(Clone, Debug)]
pub struct Streaming {
    pub received: Lsn,
    pub confirmed: Option<Lsn>,
    pub in_flight_rows: usize,
    pub in_flight_bytes: u64,
    /// The oldest row that is not settled.
    pub oldest: Option<Seq>,
    /// When the oldest row of the tables that is not settled was committed.
    pub oldest_commit: Option<PgTime>,
    /// The oldest row by its names, once it has waited for too long.
    pub waits: Option<String>,
    /// Why its topic acknowledges no records.
    pub cause: Option<String>,
    pub waiting_topics: Vec<WaitingTopic>,
    /// Why schemas cannot be looked up, each with its fix. Rows may have a cached one.
    pub schema_errors: Vec<String>,
    /// As last counted; `None` before that.
    pub dead_letters: Option<DeadLetterCounts>,
    /// Keys whose later rows wait behind a letter.
    pub held_keys: u64,
    /// Why no dead letter can be written; cleared when one can.
    pub dead_letter_error: Option<String>,
    /// When the last check began that found slot and publication right.
    pub checked: Instant,
    /// Since when nothing may be sent.
    pub suspended: Option<Instant>,
    /// When the publisher's loop last turned.
    pub turned: Instant,
    /// When the server last said anything.
    pub last_server_message: Instant,
    /// What the server warns of again and again.
    pub server_warning: Option<String>,
    /// Rows settled per second over about the last ten seconds.
    pub events_per_second: f64,
    /// When the broker last acknowledged a record of this stream.
    pub published_at: Option<Instant>,
    /// The oldest row waits for the commit of its dead letter.
    pub is_storing_oldest: bool,
    /// A check has verified a position, but could not reserve it in `walpost.slot`.
    pub is_beyond_reserve: bool,
    pub standbys: StandbyReport,
    /// The transaction whose events are not read, because its commit waits for the synchronous standby.
    pub held_commit: Option<HeldCommit>,
}

impl Streaming {
    pub fn begin(now: Instant) -> Self {
        Streaming {
            received: Lsn::ZERO,
            confirmed: None,
            in_flight_rows: 0,
            in_flight_bytes: 0,
            oldest: None,
            oldest_commit: None,
            waits: None,
            cause: None,
            waiting_topics: Vec::new(),
            schema_errors: Vec::new(),
            dead_letters: None,
            held_keys: 0,
            dead_letter_error: None,
            checked: now,
            suspended: None,
            turned: now,
            last_server_message: now,
            server_warning: None,
            events_per_second: 0.0,
            published_at: None,
            is_storing_oldest: false,
            is_beyond_reserve: false,
            standbys: StandbyReport::default(),
            held_commit: None,
        }
    }

    /// Describes the wait for the synchronous standby, once it is longer than usual.
    pub fn standby_wait(&self) -> Option<String> {
        let held = self.held_commit?;
        let waited = held.since.elapsed();
        (waited >= HELD_COMMIT_LIMIT).then(|| {
            format!(
                "publishing waits for the synchronous standby, which has not confirmed transaction {} for {} s: \
                 repair that standby, or change synchronous_standby_names",
                held.xid,
                waited.as_secs()
            )
        })
    }
}

pub struct State(Mutex<Snapshot>);

impl Default for State {
    fn default() -> Self {
        State(Mutex::new(Snapshot {
            started_at: Timestamp::now(),
            role: Role::None,
            stream: None,
            trouble: Some(STARTING.into()),
            is_paused: false,
            pause_note: None,
            pause_cause: String::new(),
            two_primaries: None,
            search: None,
            stuck: None,
            sink_name: "sink",
            sink_error: None,
            sink_error_since: None,
            sink_unanswered: None,
            sink_silent_seconds: None,
            last_error: None,
            slot: None,
            just_spilled: 0,
            behind: Behind::default(),
            forecast: Forecast::default(),
            lag_trend: LagTrend::default(),
            danger: None,
            idle_danger: None,
            settled_rows: 0,
            backfill: BackfillCount::default(),
            delayed: Vec::new(),
            marking: Vec::new(),
            guarantee: None,
            receipt_doubts: Vec::new(),
        }))
    }
}

impl State {
    /// Locked only for the moment of reading or writing; a panic elsewhere does not poison it.
    pub fn lock(&self) -> MutexGuard<'_, Snapshot> {
        self.0
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Sets the role, and the reason why this process does not publish. Standing by is no error.
    pub fn set_role(&self, role: Role, trouble: Option<String>) {
        let mut state = self.lock();
        state.role = role;
        state.is_paused = false;
        state.pause_note = None;
        if let Some(trouble) = trouble.as_ref().filter(|_| role != Role::Standby) {
            state.last_error = Some((trouble.clone(), Timestamp::now()));
        }
        state.trouble = trouble;
    }

    /// Reports that the publisher waits for an operator, until the next [`State::set_role`].
    pub fn set_paused(&self, stop: &Stop) {
        let reason = stop.to_string();
        let mut state = self.lock();
        state.pause_cause = stop.problem().cause;
        state.role = Role::None;
        state.is_paused = true;
        state.last_error = Some((reason.clone(), Timestamp::now()));
        state.trouble = Some(reason);
    }

    pub fn set_last_error(&self, text: String) {
        self.lock().last_error = Some((text, Timestamp::now()));
    }

    pub fn add_receipt_doubt(&self, since_lsn: Lsn, cause: String) {
        let doubts = &mut self.lock().receipt_doubts;
        if doubts.len() == KEPT_DOUBTS {
            doubts.remove(0);
        }
        doubts.push(ReceiptDoubt {
            at: Timestamp::now(),
            since_lsn,
            cause,
        });
    }

    /// Stores the result of a check, and updates the lag and the forecast from it.
    pub fn set_facts(&self, mut facts: SlotFacts) {
        let now = Instant::now();
        let mut state = self.lock();
        state.behind.observe(&facts, now);
        let end = facts.server.wal_lsn.filter(|_| !facts.server.in_recovery);
        match (end, facts.retained_bytes()) {
            (Some(end), Some(retained)) => state.forecast.add(now, end.bytes(), retained),
            // The slot is lost or missing.
            _ => state.forecast = Forecast::default(),
        }
        match (end, facts.confirmed()) {
            (Some(end), Some(slot)) => state.lag_trend.add(now, end.bytes(), slot.bytes()),
            _ => state.lag_trend = LagTrend::default(),
        }
        // A standby has no ledger. The publisher's note shows what is published while the slot is held back.
        let noted = facts.state.settled_to();
        if let Some(noted) = noted.filter(|_| state.role == Role::Standby && noted <= end) {
            state.behind.pass(noted, now);
        }
        let previous = state.slot.take().map(|(facts, _)| facts);
        let spilled_before = previous.as_ref().and_then(|facts| facts.spilled_bytes);
        let spilled = facts.spilled_bytes.zip(spilled_before);
        state.just_spilled = spilled.map_or(0, |(now, before)| now.saturating_sub(before));
        let before = previous.and_then(|facts| facts.oldest_transaction);
        if let Some(open) = &mut facts.oldest_transaction {
            let same = before.filter(|before| before.xid == open.xid);
            open.seen = same.and_then(|same| same.seen).or(Some(facts.now));
        }
        state.slot = Some((facts, now));
    }
}

impl Snapshot {
    /// Age in seconds of the oldest event that is not published; 0 when there is none, `None` when
    /// unknown.
    pub fn oldest_unpublished(&self) -> Option<f64> {
        let facts = self.slot.as_ref().map(|(facts, _)| facts);
        // Events that the slot never had wait only in the table, and may be of any age.
        if facts.is_some_and(|it| it.confirmed().is_none() || it.to_publish().is_some()) {
            return None;
        }
        let commit = self.stream.as_ref().and_then(|stream| stream.oldest_commit);
        let row = commit.map(|at| self.behind.age(at));
        let log = self
            .behind
            .waits(Instant::now())
            .map(|waits| waits.as_secs_f64());
        // An invalidated slot keeps the age that was seen, but never shows that nothing waits.
        let known = facts.is_some_and(SlotFacts::slot_has_wal).then_some(0.0);
        // A row is older than the look that first saw it.
        [row, log, known].into_iter().flatten().reduce(f64::max)
    }

    /// Returns a copy for clients without a token. Errors may name hosts, databases, roles and data.
    pub fn without_errors(&self) -> Snapshot {
        let short = |what: &str| format!("{what}: the publisher's log says why");
        let mut state = self.clone();
        let trouble = state.trouble.take().filter(|_| state.role != Role::Standby);
        state.trouble = trouble.map(|_| short("no replication stream"));
        state.pause_note = None;
        state.pause_cause.clear();
        if let Some(text) = &mut state.two_primaries {
            *text = "two servers are both primaries: the publisher's log names them".into();
        }
        if let Some((_, text)) = &mut state.stuck {
            *text = short("the server cannot decode a transaction");
        }
        if let Some(text) = &mut state.sink_error {
            *text = short("does not accept records");
        }
        if let Some(text) = &mut state.sink_unanswered {
            *text = match state.sink_silent_seconds {
                Some(seconds) => short(&format!("no answer for {seconds} s")),
                None => short(UNANSWERED),
            };
        }
        if let Some((text, _)) = &mut state.last_error {
            *text = "the publisher's log has it".into();
        }
        for text in state.delayed.iter_mut().flat_map(|one| &mut one.error) {
            *text = short("no row can move");
        }
        for table in &mut state.marking {
            table.error = table
                .error
                .take()
                .map(|_| short("rows cannot be marked as sent"));
            table.first_stray = None;
        }
        let facts = state.slot.as_mut().map(|(facts, _)| facts);
        if let Some(open) = facts.and_then(|facts| facts.oldest_transaction.as_mut()) {
            (open.application, open.role) = (None, None);
            open.prepared = open.prepared.take().map(|_| "…".into());
        }
        if let Some(stream) = &mut state.stream {
            stream.server_warning = None;
            for topic in &mut stream.waiting_topics {
                topic.fix = None;
            }
            stream.cause = stream
                .cause
                .take()
                .map(|_| short("a partition acknowledges no records"));
            let trouble = stream.dead_letter_error.take();
            stream.dead_letter_error = trouble.map(|_| short("dead letters cannot be written"));
        }
        state
    }

    /// Why the publisher is not ready, or `None` when it is.
    pub fn not_ready(&self, not_ready_after: Duration) -> Option<String> {
        if let Some(two_primaries) = &self.two_primaries {
            return Some(two_primaries.clone());
        }
        if self.role == Role::Standby {
            let why = self
                .trouble
                .as_deref()
                .unwrap_or("another publisher holds the slot");
            return Some(match &self.sink_unanswered {
                Some(error) => format!("standby: {why}; {} {error}", self.sink_name),
                None => format!("standby: {why}"),
            });
        }
        if let Some(search) = &self.search {
            return Some(format!(
                "rows of the table are to be published first; {search}"
            ));
        }
        if let Some(trouble) = &self.trouble {
            let note = self.pause_note.as_deref().filter(|_| self.is_paused);
            return Some(pause_note::reason(note, &self.pause_cause, trouble));
        }
        if let Some((_, stuck)) = &self.stuck {
            return Some(stuck.clone());
        }
        if let Some(progress) = self.table_progress() {
            let has_rows = self.stream.as_ref().is_some_and(|s| s.in_flight_rows > 0);
            let standstill = || self.standstill(not_ready_after).filter(|_| has_rows);
            return Some(match self.obstacle(|_| true).or_else(standstill) {
                Some(obstacle) => format!("{progress}; {obstacle}"),
                None => progress,
            });
        }
        if self.stream.is_none() {
            return Some("no replication stream".into());
        }
        self.overdue_check()
            .or_else(|| self.obstacle(|_| true))
            .or_else(|| self.standstill(not_ready_after))
    }

    /// Describes the wait for a check of the slot, without which nothing is sent.
    pub fn overdue_check(&self) -> Option<String> {
        let stream = self.stream.as_ref()?;
        let unchecked = stream.checked.elapsed();
        if unchecked >= CHECK_LIMIT {
            return Some(format!(
                "no check of the slot succeeded for {} s; events wait for one",
                unchecked.as_secs()
            ));
        }
        let suspended = stream.suspended.map(|since| since.elapsed());
        if let Some(suspended) = suspended.filter(|suspended| *suspended >= SUSPENDED_LIMIT) {
            return Some(format!(
                "nothing may be sent for {} s: a check of the slot must first show that no other publisher has it",
                suspended.as_secs()
            ));
        }
        None
    }

    /// Returns what keeps rows from the sink, whether they come from the stream or from a table.
    /// `is_relevant` selects among the topics that events wait for.
    fn obstacle(&self, is_relevant: fn(&WaitingTopic) -> bool) -> Option<String> {
        let stream = self.stream.as_ref()?;
        if let Some(trouble) = &stream.dead_letter_error {
            return Some(trouble.clone());
        }
        if stream.waiting_topics.iter().any(is_relevant) {
            let topics = stream.waiting_topics.iter().map(|t| {
                format!(
                    "topic {}: {} ({} waiting)",
                    t.topic,
                    t.reason,
                    row_count(t.rows)
                )
            });
            // An outage comes first, because it stops the other topics too.
            let obstacles: Vec<_> = self.broker_outage().into_iter().chain(topics).collect();
            return Some(obstacles.join("; "));
        }
        self.broker_outage()
    }

    /// Returns the brokers' error once it keeps the publisher from being ready.
    fn broker_outage(&self) -> Option<String> {
        let stream = self.stream.as_ref()?;
        let since = self.sink_error_since.map(|since| since.elapsed());
        let lasts = since.is_some_and(|since| since >= SINK_ERROR_LIMIT);
        let error = self.broker_error()?;
        let counts = lasts || stream.in_flight_rows > 0 || self.sink_unanswered.is_some();
        counts.then(|| format!("{} {error}", self.sink_name))
    }

    /// Returns why the brokers take no records, or do not answer.
    pub fn broker_error(&self) -> Option<String> {
        match (&self.sink_error, self.sink_silent_seconds) {
            (Some(error), Some(seconds)) => Some(format!("{error}; no answer for {seconds} s")),
            (error, _) => error.clone().or_else(|| self.sink_unanswered.clone()),
        }
    }

    /// How far the table is that is published before the stream.
    fn table_progress(&self) -> Option<String> {
        let (facts, _) = self.slot.as_ref()?;
        facts.to_publish().map(Backfill::progress)
    }

    /// Describes the server's work on a large transaction, which delays the events of all others.
    pub fn large_transaction(&self) -> Option<String> {
        let (facts, _) = self.slot.as_ref()?;
        let stream = self.stream.as_ref()?;
        if self.just_spilled > 0 {
            return Some(format!(
                "PostgreSQL has just spilled {} of a large transaction to disk (logical_decoding_work_mem), and reads it back at the commit",
                ByteSize(self.just_spilled)
            ));
        }
        let is_at_work = facts.holder.as_ref().is_some_and(|holder| holder.at_work);
        let sends_nothing =
            stream.in_flight_rows == 0 && self.behind.stands(Instant::now()) >= LARGE_AFTER;
        (is_at_work && sends_nothing).then(|| {
            "PostgreSQL is decoding a large transaction, and reads back from disk what it has spilled (logical_decoding_work_mem)".into()
        })
    }

    /// Describes what the oldest event waits for, once it has waited for `limit`.
    pub fn standstill(&self, limit: Duration) -> Option<String> {
        let stream = self.stream.as_ref()?;
        let stands = self.behind.stands(Instant::now());
        if stands < limit {
            return None;
        }
        // These causes stop the oldest row before it reaches its partition.
        let obstacle = (self.trouble.clone())
            .or_else(|| self.overdue_check())
            .or_else(|| self.obstacle(|topic| topic.holds_slot));
        let what = match (obstacle, &stream.waits, stream.in_flight_rows) {
            (Some(obstacle), ..) => obstacle,
            (None, Some(row), count) => match &stream.cause {
                Some(cause) => format!("{row}; {cause}; in flight: {}", row_count(count)),
                None => format!("{row}; in flight: {}", row_count(count)),
            },
            (None, None, count @ 1..) => format!("in flight: {}", row_count(count)),
            (None, None, 0) if let Some(wait) = stream.standby_wait() => wait,
            (None, None, 0) if self.slot.as_ref().is_some_and(|(it, _)| it.is_changing) => {
                "the publication is being changed by a transaction that has not ended".into()
            }
            (None, None, 0) => self.table_progress().unwrap_or_else(|| {
                let passed = self.behind.passed();
                let end = self
                    .slot
                    .as_ref()
                    .and_then(|(facts, _)| facts.server.wal_lsn);
                let left = end.map_or(0, |end| end.bytes().saturating_sub(passed.bytes()));
                let warning = stream.server_warning.clone();
                let warning = warning.or_else(|| self.large_transaction());
                let warning = warning.map_or(String::new(), |text| format!(": {text}"));
                format!(
                    "PostgreSQL has not sent the {} of WAL after {passed}{warning}",
                    ByteSize(left)
                )
            }),
        };
        let idle = stream.published_at.map(|at| at.elapsed().min(stands));
        let idle = idle.unwrap_or(stands);
        // Records that were in flight can be acknowledged just after a complete standstill began.
        let headline = if idle >= limit / 2 {
            format!("nothing was published for {} s", idle.as_secs())
        } else {
            let seconds = stands.as_secs();
            format!("the oldest event has waited for {seconds} s, while later ones are published")
        };
        Some(format!("{headline}: {what}"))
    }
}
