//! Whose fault a transient failure is: the event's, or that of whatever its handler needs.
//!
//! An event is blamed once it has had its tries while other events were answered. That alone
//! would blame good events in a partial outage, so:
//!
//! - failures that a retry cured raise the number of tries;
//! - while many recent events fail, none is blamed;
//! - the same error of a function blames only a few events per `retry_limit`.
//!
//! Dead letters have failed before, so their failures are no sign of an outage: see [`super::turns`].
//!
//! When nothing has helped for `retry_limit`, one event is blamed whatever the others do.

use std::time::{Duration, Instant};

use super::batch::PAUSE;
use crate::core::{Random, dead_letter::messages::Fault};

/// A lost lock or a full disk is seldom over before the second try.
const TRIES: u32 = 3;

/// Enough for a handler that fails nine calls of ten, and about five minutes of pauses.
const MOST_EXTRA_TRIES: f32 = 60.0;

/// What each answer leaves of the extra tries: they count the failures of the last 50 events or so.
const DECAY: f32 = 0.98;

/// So many failing events among the last 32 are an outage.
const OUTAGE_EVENTS: u32 = 8;

/// Failing dead letters that one answered event can blame. A single answer during an outage must
/// not cost thousands of them a retry.
const LETTERS_PER_ANSWER: usize = 16;

/// SQLSTATE classes that name something that the function needs: another server, a writable
/// database, a table or a right, room.
const RESOURCE_CLASSES: [&str; 4] = ["08", "25", "42", "53"];

/// Events that one SQLSTATE may blame within `retry_limit`: one of these classes, and any other.
const MOST_BLAMED_FOR_RESOURCE: usize = 1;
const MOST_BLAMED: usize = 3;

/// Whether the handler answers at all. Calls are numbered as they begin.
#[derive(Debug, Default)]
pub struct HandlerHealth {
    begun: u64,
    /// The last call to begin of those that were answered: done, or refused for good.
    answered: u64,
    /// The number of events in answered calls.
    events_answered: usize,
    /// Calls for records that got no answer since then.
    silence: u32,
    /// When the limit alone last blamed an event. It starts again for all others, or a long outage would blame them together.
    limit_used: Option<Instant>,
    /// SQLSTATEs that blamed a record within the limit, and when.
    blamed_for: Vec<(String, Instant)>,
    /// Recent failures of events that succeeded later.
    extra_tries: f32,
    /// One bit for each of the last answers and first failures; 1 is a failure that no retry cured.
    recent: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallNumber(u64);

/// An event whose calls failed and may do better.
#[derive(Clone, Copy, Debug)]
pub struct FailureHistory {
    tries: u32,
    /// Calls that the handler asked to repeat later. They are no tries.
    postponed: u32,
    /// The last call that had begun when it first failed: an answer to one of these may be older than the failure.
    last_before: u64,
    /// [`HandlerHealth::events_answered`] at that time.
    events_before: usize,
    since: Instant,
    /// It stays blamed if the transaction of its letter is rolled back.
    is_blamed: bool,
}

impl HandlerHealth {
    pub fn begin(&mut self) -> CallNumber {
        self.begun += 1;
        CallNumber(self.begun)
    }

    pub fn answers(&mut self, call: CallNumber) {
        self.answers_batch(call, 1);
    }

    pub fn answers_batch(&mut self, call: CallNumber, events: usize) {
        self.events_answered += events;
        self.answered = self.answered.max(call.0);
        self.silence = 0;
        self.extra_tries *= DECAY;
        self.recent <<= 1;
    }

    /// Records that an event succeeded after it had failed: the failures were the handler's.
    pub fn recovers(&mut self, history: &FailureHistory) {
        if history.tries > 0 {
            self.extra_tries = (self.extra_tries + history.tries as f32).min(MOST_EXTRA_TRIES);
            // Clears one bit; only their number matters.
            self.recent &= self.recent.wrapping_sub(1);
        }
    }

    pub fn is_silent(&self) -> bool {
        self.silence >= TRIES
    }

    /// A call gets no answer, or one that may be better later. Its event is blamed if it had its tries while others got answers, or
    /// if nothing helped for as long as `limit`.
    pub fn fails(
        &mut self,
        before: Option<&FailureHistory>,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        self.judge(before, true, now, limit)
    }

    /// The same for a record that a function failed at. Events that the function passes over
    /// succeed while its table is missing or locked, and prove nothing.
    pub fn record_fails(
        &mut self,
        before: Option<&FailureHistory>,
        fault: &Fault,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        let class = fault.code.get(..2).unwrap_or_default();
        let most = if RESOURCE_CLASSES.contains(&class) {
            MOST_BLAMED_FOR_RESOURCE
        } else {
            MOST_BLAMED
        };
        self.blamed_for
            .retain(|(_, at)| now.saturating_duration_since(*at) < limit);
        let same = |(code, _): &&(String, Instant)| *code == fault.code;
        let may_compare = self.blamed_for.iter().filter(same).count() < most;
        let history = self.judge(before, may_compare, now, limit);
        if history.is_blamed && !before.is_some_and(FailureHistory::is_blamed) {
            self.blamed_for.push((fault.code.clone(), now));
        }
        history
    }

    /// The same for a dead letter, which is one of so many `failing` ones.
    pub fn letter_fails(
        &mut self,
        before: Option<&FailureHistory>,
        failing: usize,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        let may_compare = before.is_some_and(|it| self.works_for_others(it, failing));
        self.count_try(before, may_compare, now, limit)
    }

    /// Whether enough events were answered since this dead letter first failed to rule out an outage.
    pub fn works_for_others(&self, history: &FailureHistory, failing: usize) -> bool {
        let answers = self.events_answered - history.events_before;
        self.answered > history.last_before && answers >= failing.div_ceil(LETTERS_PER_ANSWER)
    }

    /// `may_compare`: whether answers to other events can blame this one.
    fn judge(
        &mut self,
        before: Option<&FailureHistory>,
        may_compare: bool,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        self.silence += 1;
        if before.is_none_or(|history| history.tries == 0) {
            self.recent = self.recent << 1 | 1;
        }
        let is_outage = self.recent.count_ones() >= OUTAGE_EVENTS;
        self.count_try(before, may_compare && !is_outage, now, limit)
    }

    fn count_try(
        &mut self,
        before: Option<&FailureHistory>,
        may_compare: bool,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        let mut history = before.copied().unwrap_or(FailureHistory::new(now));
        if history.tries == 0 {
            (history.last_before, history.since) = (self.begun, now);
            history.events_before = self.events_answered;
        }
        history.tries += 1;
        history.is_blamed |= may_compare
            && self.answered > history.last_before
            && history.tries >= TRIES + self.extra_tries.round() as u32;
        let since = history.since.max(self.limit_used.unwrap_or(history.since));
        if !history.is_blamed && now.saturating_duration_since(since) >= limit {
            history.is_blamed = true;
            self.limit_used = Some(now);
        }
        history
    }
}

impl FailureHistory {
    fn new(now: Instant) -> FailureHistory {
        FailureHistory {
            tries: 0,
            postponed: 0,
            last_before: 0,
            events_before: 0,
            since: now,
            is_blamed: false,
        }
    }

    /// Counts a call that the handler asked to repeat later, which blames no event.
    pub fn postponed(before: Option<&FailureHistory>, now: Instant) -> FailureHistory {
        let mut history = before.copied().unwrap_or(FailureHistory::new(now));
        history.postponed = history.postponed.saturating_add(1);
        history
    }

    /// The same for a rate limit. The time under it does not count for `retry_limit`.
    pub fn throttled(before: Option<&FailureHistory>, now: Instant) -> FailureHistory {
        FailureHistory {
            since: now,
            ..FailureHistory::postponed(before, now)
        }
    }

    pub fn is_blamed(&self) -> bool {
        self.is_blamed
    }

    pub fn tries(&self) -> u32 {
        self.tries
    }

    /// Draws the pause before its next try, which grows with each call that did not settle it.
    pub fn pause(&self, random: &mut Random) -> Duration {
        let calls = self.tries.saturating_add(self.postponed);
        random.up_to(PAUSE.0.saturating_mul(1 << calls.min(20)).min(PAUSE.1))
    }

    pub fn failing_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }

    /// Whether it is time to find out if other events do better.
    pub fn has_had_its_tries(&self) -> bool {
        self.tries >= TRIES
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(3600);

    /// Calls `events`, 16 at a time and each at most 100 times. Returns those that were blamed.
    fn blamed(events: u32, mut fails: impl FnMut(u32) -> bool) -> Vec<u32> {
        let (mut health, now) = (HandlerHealth::default(), Instant::now());
        let (mut new, mut blamed) = (0..events, Vec::new());
        let mut queue: VecDeque<(u32, Option<FailureHistory>)> = VecDeque::new();
        loop {
            let room = 16 - queue.len();
            queue.extend(new.by_ref().take(room).map(|event| (event, None)));
            let Some((event, before)) = queue.pop_front() else {
                return blamed;
            };
            let call = health.begin();
            if !fails(event) {
                health.answers(call);
                before.inspect(|history| health.recovers(history));
                continue;
            }
            match health.fails(before.as_ref(), now, LIMIT) {
                history if history.is_blamed() => blamed.push(event),
                history if history.tries() < 100 => queue.push_back((event, Some(history))),
                _ => {}
            }
        }
    }

    #[test]
    fn calls_that_fail_at_random_blame_hardly_any_event() {
        for percent in [2, 10, 50, 80] {
            let mut random = Random::new(percent);
            let roll = |_| random.up_to(Duration::from_secs(100)).as_secs() < percent;
            let blamed = blamed(5000, roll);
            assert!(blamed.len() <= 2, "{percent}%: {blamed:?}");
        }
    }

    #[test]
    fn a_few_events_that_always_fail_are_blamed_and_every_second_one_is_an_outage() {
        assert_eq!(blamed(100, |event| event % 20 == 0), [0, 20, 40, 60, 80]);
        assert_eq!(blamed(30, |event| event % 2 == 0), [0u32; 0]);
    }

    #[test]
    fn a_missing_table_blames_one_event_per_limit_and_a_lock_three() {
        let start = Instant::now();
        let is_blamed = |health: &mut HandlerHealth, code: &str, after| {
            let fault = Fault::event(code, String::new());
            let mut history = None;
            for _ in 0..5 {
                health.begin();
                history = Some(health.record_fails(history.as_ref(), &fault, start + after, LIMIT));
                let other = health.begin();
                health.answers(other);
            }
            history.is_some_and(|history| history.is_blamed())
        };
        let mut health = HandlerHealth::default();
        for (code, after, expected) in [
            ("42P01", Duration::ZERO, true),
            ("42P01", LIMIT / 2, false),
            ("55P03", LIMIT / 2, true),
            ("55P03", LIMIT / 2, true),
            ("55P03", LIMIT / 2, true),
            ("55P03", LIMIT / 2, false),
            ("42P01", LIMIT * 2, true),
        ] {
            assert_eq!(is_blamed(&mut health, code, after), expected, "{code}");
        }
    }
}
