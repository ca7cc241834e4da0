//! The timing of requests to `walpost.dead_letter`: one at a time, a backoff after errors, and when
//! to poll and to clean up.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use tracing::{debug, info, warn};

use super::messages::{Polled, Requester, StoreRequest};
use crate::{
    base::backoff::Backoff,
    core::{clock::Now, random::Random},
};

/// The table is polled this often without a reason, because an operator's message can be lost.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// An operator's message causes a poll at once, and one after each of these delays. A commit is
/// streamed a moment before it is visible, so the first poll can be too early.
const FOLLOW_UPS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(2)];

/// The shortest pause between polls. It doubles after each poll that finds nothing, up to
/// `MAX_IDLE_POLLS` times, because any role can write messages that cause polls.
const POLL_PAUSE: Duration = Duration::from_millis(50);
const MAX_IDLE_POLLS: u32 = 5;

/// The pause is also at least this multiple of the last poll's duration.
const POLL_PAUSE_FACTOR: u32 = 4;

/// The interval of polls while a dead letter waits for the stream, or a row for room.
const POLL_AGAIN: Duration = Duration::from_millis(500);

/// The number of operators' actions that are tracked. The keys of further ones are looked at when
/// their next event is held.
const MAX_ACTIONS: usize = 10_000;

/// An action is tracked for this long; by then its commit is visible.
const ACTION_VISIBLE_WITHIN: Duration = Duration::from_secs(60);

/// The interval at which closed dead letters are deleted.
const RETIRE_INTERVAL: Duration = Duration::from_secs(600);

/// The longest time that reading pauses for a release that makes no progress.
const MAX_READING_PAUSE: Duration = Duration::from_secs(5);

/// The kinds of request whose failures are handled differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    Write,
    Take,
    Fetch,
    Other,
}

/// The content of an operator's message in the WAL.
#[derive(serde::Deserialize)]
struct Action {
    id: i64,
}

pub struct Schedule {
    /// Nothing is requested before a stream has named the requester.
    requester: Option<Requester>,
    in_progress: Option<RequestKind>,
    backoff: Backoff,
    paused_until: Instant,
    is_failing: bool,
    write_error: Option<String>,
    reading_paused_since: Option<Instant>,

    is_poll_requested: bool,
    follow_ups: [Option<Instant>; 2],
    /// Dead letters that operators acted on, and when the stream brought each message.
    actions: Vec<(i64, Instant)>,
    polled_at: Instant,
    poll_duration: Duration,
    /// Consecutive polls that found nothing to do.
    idle_polls: u32,
    /// The next poll skips replays up to this id, because none of them could be sent.
    poll_after: i64,
    next_retry_at: Option<Instant>,

    /// Topics that accept records again, and the id up to which their dead letters were made due.
    opened: Vec<(Box<str>, i64)>,
    retired_at: Option<Instant>,
    /// The id after which the deletion of closed dead letters continues, or 0.
    retire_after: i64,
}

impl Schedule {
    pub fn new(now: Instant) -> Self {
        Schedule {
            requester: None,
            in_progress: None,
            backoff: Backoff::new(Duration::from_millis(200), Duration::from_secs(10)),
            paused_until: now,
            is_failing: false,
            write_error: None,
            reading_paused_since: None,
            is_poll_requested: false,
            follow_ups: [None; 2],
            actions: Vec::new(),
            polled_at: now,
            poll_duration: Duration::ZERO,
            idle_polls: 0,
            poll_after: 0,
            next_retry_at: None,
            opened: Vec::new(),
            retired_at: None,
            retire_after: 0,
        }
    }

    /// Forgets the request in progress, whose reply the driver drops, and schedules a poll.
    pub fn restart(&mut self, requester: Option<Requester>) {
        self.requester = requester;
        (self.in_progress, self.reading_paused_since) = (None, None);
        self.write_error = None;
        self.is_poll_requested = true;
    }

    pub fn is_busy(&self) -> bool {
        self.in_progress.is_some()
    }

    pub fn write_error(&self) -> Option<&str> {
        self.write_error.as_deref()
    }

    pub fn may_request(&self, now: Now) -> bool {
        self.requester.is_some() && !self.is_busy() && now.instant >= self.paused_until
    }

    /// Marks the request as in progress, and returns it with its requester.
    pub fn begin(&mut self, request: StoreRequest) -> Option<(Requester, StoreRequest)> {
        assert_eq!(self.in_progress, None, "a second request");
        let requester = self.requester.clone()?;
        self.in_progress = Some(match request {
            StoreRequest::Write(_) => RequestKind::Write,
            StoreRequest::Take(_) => RequestKind::Take,
            StoreRequest::Fetch { .. } => RequestKind::Fetch,
            _ => RequestKind::Other,
        });
        Some((requester, request))
    }

    /// Ends the request in progress and returns its kind.
    pub fn finish(&mut self) -> Option<RequestKind> {
        self.in_progress.take()
    }

    pub fn on_success(&mut self) {
        self.backoff.reset();
        if std::mem::take(&mut self.is_failing) {
            self.write_error = None;
            info!("dead letters can be written and read again");
        }
    }

    /// Logs the error, backs off, and returns the error's text for the status.
    pub fn on_error(
        &mut self,
        now: Now,
        kind: Option<RequestKind>,
        error: &anyhow::Error,
        random: &mut Random,
    ) -> String {
        let is_write = kind == Some(RequestKind::Write);
        let verb = if is_write { "write" } else { "read" };
        let text = format!("cannot {verb} dead letters: {error:#}");
        if std::mem::replace(&mut self.is_failing, true) {
            debug!("{text}");
        } else {
            warn!("{text}; trying again");
        }
        self.paused_until = now.instant + random.up_to(self.backoff.longest());
        if is_write {
            self.write_error = Some(text.clone());
        }
        text
    }

    /// Returns `true` if reading has paused too long for a release. Requests then pause for a
    /// moment, so that reading continues before the next attempt.
    pub fn limit_pause(&mut self, now: Now, is_reading_paused: bool) -> bool {
        if !is_reading_paused {
            self.reading_paused_since = None;
            return false;
        }
        let since = *self.reading_paused_since.get_or_insert(now.instant);
        let is_overdue = now.since(since) >= MAX_READING_PAUSE;
        if is_overdue {
            self.reading_paused_since = None;
            self.paused_until = now.instant + POLL_AGAIN;
        }
        is_overdue
    }

    /// Starts the time that reading may pause anew.
    pub fn extend_pause(&mut self) {
        self.reading_paused_since = None;
    }

    pub fn request_poll(&mut self) {
        self.is_poll_requested = true;
    }

    /// Schedules polls for an operator's message. The message only says where to look.
    pub fn on_action(&mut self, now: Now, content: &[u8]) {
        self.is_poll_requested = true;
        self.follow_ups = FOLLOW_UPS.map(|delay| Some(now.instant + delay));
        if let Ok(Action { id }) = serde_json::from_slice(content) {
            self.track(now, id);
        }
    }

    /// Lets the next polls look whether this dead letter, or the original of this resend, is ignored now.
    pub fn track(&mut self, now: Now, id: i64) {
        if self.actions.len() < MAX_ACTIONS {
            self.actions.push((id, now.instant));
        }
    }

    /// Starts a poll if one is due, and returns its `after` and `acted_on`. `is_waiting`: a dead
    /// letter or a held row depends on the next poll.
    pub fn start_poll(&mut self, now: Now, is_waiting: bool) -> Option<(i64, Vec<i64>)> {
        for follow_up in &mut self.follow_ups {
            self.is_poll_requested |= follow_up.take_if(|at| now.instant >= *at).is_some();
        }
        let elapsed = now.since(self.polled_at);
        let is_due = self.is_poll_requested
            || self.next_retry_at.is_some_and(|at| now.instant >= at)
            || (is_waiting && elapsed >= POLL_AGAIN)
            || elapsed >= POLL_INTERVAL;
        let pause = POLL_PAUSE * (1 << self.idle_polls);
        if !is_due || elapsed < pause.max(self.poll_duration * POLL_PAUSE_FACTOR) {
            return None;
        }
        (self.is_poll_requested, self.next_retry_at) = (false, None);
        self.polled_at = now.instant;
        self.actions
            .retain(|(_, at)| now.since(*at) < ACTION_VISIBLE_WITHIN);
        let acted_on = self.actions.iter().map(|(id, _)| *id).collect();
        Some((self.poll_after, acted_on))
    }

    /// `has_fetches`: some of the replays that the poll found can be sent now.
    pub fn on_polled(&mut self, now: Now, polled: &Polled, has_fetches: bool) {
        self.poll_duration = now.since(self.polled_at);
        let is_idle =
            polled.replaying.is_empty() && polled.first.is_empty() && polled.ignored.is_empty();
        self.idle_polls = if is_idle {
            (self.idle_polls + 1).min(MAX_IDLE_POLLS)
        } else {
            0
        };
        let next_due = polled.next_due;
        self.next_retry_at = next_due.and_then(|after| now.instant.checked_add(after));
        let seen: HashSet<_> = polled.ignored.iter().map(|letter| letter.id).collect();
        self.actions.retain(|(id, _)| !seen.contains(id));
        // Only the first page has the held rows that may be sent.
        self.is_poll_requested |= self.poll_after > 0 && polled.next.is_none();
        // The oldest replays go first, unless none of them can be sent now.
        self.poll_after = polled.next.filter(|_| !has_fetches).unwrap_or(0);
    }

    /// Returns a request that makes the dead letters of an opened topic due, or one that deletes
    /// dead letters that have been closed for `keep`.
    pub fn next_maintenance(
        &mut self,
        now: Now,
        opened: Option<Box<str>>,
        keep: Duration,
    ) -> Option<StoreRequest> {
        self.opened.extend(opened.map(|topic| (topic, 0)));
        if let Some((topic, after)) = self.opened.first() {
            return Some(StoreRequest::Opened(topic.to_string(), *after));
        }
        let is_recent = |at: Instant| now.since(at) < RETIRE_INTERVAL;
        if self.retire_after == 0 && self.retired_at.is_some_and(is_recent) {
            return None;
        }
        self.retired_at = Some(now.instant);
        Some(StoreRequest::Retire(keep, self.retire_after))
    }

    /// `next`: the id to continue after. The topic then goes behind the others.
    pub fn on_opened(&mut self, next: Option<i64>) {
        let (topic, _) = self.opened.remove(0);
        self.opened.extend(next.map(|after| (topic, after)));
        self.is_poll_requested = true;
    }

    pub fn on_retired(&mut self, gone: u64, next: Option<i64>) {
        self.retire_after = next.unwrap_or(0);
        if gone > 0 {
            debug!(
                gone,
                "removed old resolved and ignored dead letters, and old entries of the audit log"
            );
        }
    }
}
