//! One topic in the RabbitMQ sink: its state, its messages, and how many of them may be in flight.

use std::time::{Duration, Instant};

use super::{
    evidence::Evidence,
    queue::{Entry, KeyQueue},
};
use crate::{
    base::backoff::Backoff,
    core::{
        ledger::Seq,
        sink::{Closure, LaneState, Stall},
    },
};

/// The most unconfirmed messages of a topic, and the bytes of their bodies at which sending pauses.
/// The bound is for each topic, so a queue that confirms nothing takes no room from other topics.
const WINDOW: usize = 1000;
const WINDOW_BYTES: usize = 2 << 20;

/// How long a lane is closed before its next record is tried. AMQP has no way to ask for a binding
/// or a permission.
pub const TRIAL_AFTER: Duration = Duration::from_secs(3);

/// The pauses after a nack.
const NACK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// A confirm takes a write to disk on a majority of nodes, which is much faster than this.
const STALLED_AFTER: Duration = Duration::from_secs(5);

pub struct Destination {
    name: Box<str>,
    /// As it was last reported.
    state: LaneState,
    closed_at: Option<Instant>,
    /// The lane closes for this reason once nothing is in flight. Until then no row of it may become
    /// a dead letter, because an earlier one may still return.
    closing: Option<&'static Closure>,
    queue: KeyQueue,
    evidence: Evidence,
    in_flight: usize,
    in_flight_bytes: usize,
    has_alone: bool,
    /// The last outcome, or the first message in flight after a time without any.
    progress_at: Option<Instant>,
    /// Set from a nack to the next confirm. One message is in flight at a time, from this time on.
    retry_at: Option<Instant>,
    backoff: Backoff,
}

impl Destination {
    pub fn new(name: &str) -> Self {
        Destination {
            name: name.into(),
            state: LaneState::Unknown,
            closed_at: None,
            closing: None,
            queue: KeyQueue::default(),
            evidence: Evidence::default(),
            in_flight: 0,
            in_flight_bytes: 0,
            has_alone: false,
            progress_at: None,
            retry_at: None,
            backoff: NACK_BACKOFF,
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn is_on_trial(&self) -> bool {
        self.state == LaneState::Trial
    }

    fn is_empty(&self) -> bool {
        self.in_flight == 0 && !self.queue.has_unsent_head()
    }

    /// Returns whether it takes a record. On trial it takes one at a time.
    pub fn is_ready(&self) -> bool {
        match self.state {
            LaneState::Open => self.closing.is_none(),
            LaneState::Trial => self.is_empty(),
            LaneState::Unknown | LaneState::Closed(_) => false,
        }
    }

    pub fn is_rejected(&self) -> bool {
        self.retry_at.is_some() && !self.is_empty()
    }

    /// Begins a trial if one is due, and returns whether it did.
    pub fn begin_trial(&mut self, now: Instant) -> bool {
        let is_due = self.state == LaneState::Unknown
            || (self.closed_at).is_some_and(|at| now.duration_since(at) >= TRIAL_AFTER);
        if is_due {
            (self.state, self.closed_at) = (LaneState::Trial, None);
        }
        is_due
    }

    pub fn accept(&mut self, entry: Entry) {
        self.queue.push(entry);
    }

    /// Returns the next message to send, and whether it goes alone. It is in flight from now on.
    pub fn next(&mut self, now: Instant, may_go_alone: bool) -> Option<(Entry, bool)> {
        let has_room = match self.retry_at {
            Some(at) => self.in_flight == 0 && now >= at,
            None => self.in_flight < WINDOW && self.in_flight_bytes < WINDOW_BYTES,
        };
        if !has_room || self.closing.is_some() {
            return None;
        }
        let may_go_alone = may_go_alone && !self.has_alone;
        let evidence = &self.evidence;
        let may_share = |entry: &Entry| !entry.is_suspect && evidence.covers(&entry.message);
        // Those that go alone come first, or a full window would keep them waiting for ever.
        let mut alone = may_go_alone.then(|| self.queue.next_alone()).flatten();
        let mut shared = None;
        if alone.is_none() {
            shared = self.queue.next_shared(may_share);
        }
        if alone.is_none() && shared.is_none() && may_go_alone {
            alone = self.queue.next_alone();
        }
        let is_alone = alone.is_some();
        let entry = alone.or(shared)?;
        self.has_alone |= is_alone;
        self.in_flight += 1;
        self.in_flight_bytes += entry.message.body().len();
        self.progress_at.get_or_insert(now);
        Some((entry, is_alone))
    }

    /// Notes that a message is no longer in flight. One of the methods below must follow.
    pub fn on_outcome(&mut self, now: Instant, entry: &Entry, is_alone: bool) {
        self.in_flight -= 1;
        self.in_flight_bytes -= entry.message.body().len();
        self.has_alone &= !is_alone;
        self.progress_at = (self.in_flight > 0).then_some(now);
    }

    /// Lets the key's next message go. Returns whether the lane is to be reported as open, which
    /// also makes the dead letters of a repaired route due.
    pub fn confirm(&mut self, entry: &Entry, is_alone: bool) -> bool {
        self.queue.advance(entry.key);
        if self.retry_at.take().is_some() {
            self.backoff.reset();
        }
        if !is_alone {
            return false;
        }
        let was_in_doubt = self.evidence.confirm(&entry.message);
        self.queue.reconsider();
        std::mem::replace(&mut self.state, LaneState::Open) != LaneState::Open || was_in_doubt
    }

    pub fn retry(&mut self, entry: Entry) {
        self.queue.retry(entry);
    }

    /// Pauses the topic after a nack. Returns false if the pause has begun already.
    pub fn pause(&mut self, now: Instant) -> bool {
        let is_new = self.retry_at.is_none_or(|at| at <= now);
        if is_new {
            self.retry_at = Some(now + self.backoff.longest());
        }
        is_new
    }

    /// Has the messages of this one's route go alone until one of them is confirmed.
    pub fn doubt(&mut self, entry: &mut Entry) {
        entry.is_suspect |= !self.evidence.doubt(&entry.message);
    }

    pub fn forget_evidence(&mut self) {
        self.evidence.forget();
    }

    /// Lets a message of an earlier stream leave. Those behind it are of the present one.
    pub fn skip(&mut self, entry: &Entry) {
        self.queue.advance(entry.key);
    }

    /// Lets a refused message leave, with those behind it, which its dead letter may hold.
    pub fn refuse(&mut self, entry: &Entry, dropped: &mut Vec<Seq>) {
        self.queue.drop_key(entry.key, dropped);
    }

    pub fn drop_unsent(&mut self, dropped: &mut Vec<Seq>) {
        self.queue.drop_unsent(dropped);
    }

    pub fn begin_closing(&mut self, closure: &'static Closure) {
        self.closing = Some(closure);
    }

    /// Closes the lane if it is closing and has nothing in flight, and returns why.
    pub fn close(&mut self, now: Instant) -> Option<&'static Closure> {
        let is_drained = self.in_flight == 0;
        let closure = self.closing.take_if(|_| is_drained)?;
        (self.state, self.closed_at) = (LaneState::Closed(closure), Some(now));
        self.retry_at = None;
        self.evidence.forget();
        Some(closure)
    }

    pub fn stall(&self, now: Instant) -> Option<Stall> {
        let since = self.progress_at?;
        let reason = || {
            format!(
                "messages of topic {} are not confirmed; a quorum queue that they go to may lack \
                 a majority of its members",
                self.name
            )
        };
        (now.saturating_duration_since(since) >= STALLED_AFTER).then(|| Stall {
            since,
            reason: Some(reason()),
        })
    }
}
