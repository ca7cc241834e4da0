//! The rules for retries: whether a transient failure is caused by the event, or by an outage of the
//! handler. An event that is *blamed* becomes a dead letter. Any other is retried in place.
//!
//! A call is *answered* if it succeeds or fails permanently; both show that the handler works.
//!
//! # Rules
//!
//! - An event is blamed after three tries, if a call that began after its first failure was answered.
//! - Failures that a retry cured show a flaky handler, and raise the number of tries.
//! - While 8 of the last 32 events fail, it is an outage, and none is blamed.
//! - With handler `http`, those two rules count the results of the partition, and again those of its topic. An event
//!   is blamed only if both allow it.
//! - One SQLSTATE of a function blames only a few events per `retry_limit`.
//! - Dead letters have failed before, so their failures do not count towards an outage.
//! - After `retry_limit`, one event is blamed whatever the others do.
//!
//! # Example
//!
//! Event A times out three times. If B was applied meanwhile, A is blamed. If B timed out too, both
//! are retried with growing pauses.
//!
//! # Replays
//!
//! In a replay, each dead letter is tried once before any is repeated. One with a transient error returns to
//! `pending` or `dead` if enough other events succeed after its first failure. Until then it may be an outage:
//! it stays `replaying` and uses up no retry, except after `retry_limit`.

mod recent;

use std::time::{Duration, Instant};

use self::recent::RecentResults;
pub use self::recent::TopicResults;
use super::applier::{FIRST_PAUSE, LONGEST_PAUSE};
use crate::core::{Random, dead_letter::messages::Fault};

/// A lost lock or a full disk is seldom over before the second try.
const MINIMUM_TRIES: u32 = 3;

/// Failing dead letters that one answered event can blame. A single answer during an outage must
/// not cost thousands of them a retry.
const LETTERS_PER_ANSWER: usize = 16;

/// SQLSTATE classes that name something that the function needs: another server, a writable
/// database, a table or a privilege, and disk space or memory.
const RESOURCE_CLASSES: [&str; 4] = ["08", "25", "42", "53"];

/// Events that one SQLSTATE may blame within `retry_limit`: one of these classes, and any other.
const MOST_BLAMED_FOR_RESOURCE: usize = 1;
const MOST_BLAMED: usize = 3;

/// The recent results of one partition's calls, which are numbered as they begin.
#[derive(Debug, Default)]
pub struct HandlerHealth {
    last_begun: u64,
    /// The highest number of an answered call.
    last_answered: u64,
    /// The number of events in answered calls.
    events_answered: usize,
    /// Transient failures of records since the last answer.
    failures_in_a_row: u32,
    /// When `retry_limit` last blamed an event. It then starts again for all others, or a long
    /// outage would blame them together.
    limit_applied_at: Option<Instant>,
    /// SQLSTATEs that blamed a record within the limit, and when.
    blamed_for: Vec<(String, Instant)>,
    recent: RecentResults,
    /// `None`: only the partition's own results count, as for a function.
    topic: Option<TopicResults>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallNumber(u64);

/// The transient failures of one event.
#[derive(Clone, Copy, Debug)]
pub struct FailureHistory {
    tries: u32,
    /// Calls that the handler asked to repeat later. They are no tries.
    postponed: u32,
    /// The newest call when the event first failed. An answer to it, or to an older one, may predate the failure.
    call_at_first_failure: u64,
    /// The value of `HandlerHealth::events_answered` at that time.
    answers_at_first_failure: usize,
    /// When `retry_limit` began to count: at the first failure or the last rate limit. Without either, when the
    /// event was first postponed.
    since: Instant,
    /// It stays blamed if the transaction of its letter is rolled back.
    is_blamed: bool,
}

impl HandlerHealth {
    pub fn in_topic(topic: TopicResults) -> Self {
        HandlerHealth {
            topic: Some(topic),
            ..Self::default()
        }
    }

    pub fn begin_call(&mut self) -> CallNumber {
        self.last_begun += 1;
        CallNumber(self.last_begun)
    }

    pub fn record_answer(&mut self, call: CallNumber) {
        self.record_batch_answer(call, 1);
    }

    pub fn record_batch_answer(&mut self, call: CallNumber, events: usize) {
        self.events_answered += events;
        self.last_answered = self.last_answered.max(call.0);
        self.failures_in_a_row = 0;
        self.update_recent(RecentResults::record_answer);
    }

    /// Records that an event succeeded after it had failed: the failures were the handler's.
    pub fn record_recovery(&mut self, history: &FailureHistory) {
        if history.tries > 0 {
            self.update_recent(|recent| recent.record_recovery(history.tries));
        }
    }

    /// Whether so many calls for records have failed in a row that handler `http` sends only one at a time.
    pub fn is_down(&self) -> bool {
        self.failures_in_a_row >= MINIMUM_TRIES
    }

    /// Counts a transient failure of a record's HTTP request, and returns the record's new history.
    /// `before` is its history so far, and `limit` is `retry_limit`.
    pub fn record_request_failure(
        &mut self,
        before: Option<&FailureHistory>,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        let may_compare = true;
        self.record_failure(before, may_compare, now, limit)
    }

    /// Does the same for a function. Events that the function ignores succeed even while its table is
    /// missing or locked, so each SQLSTATE has a quota.
    pub fn record_function_failure(
        &mut self,
        before: Option<&FailureHistory>,
        fault: &Fault,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        self.blamed_for
            .retain(|(_, at)| now.saturating_duration_since(*at) < limit);
        let may_compare = !self.has_spent_quota(fault);
        let history = self.record_failure(before, may_compare, now, limit);
        if history.is_blamed && !before.is_some_and(FailureHistory::is_blamed) {
            self.blamed_for.push((fault.code.clone(), now));
        }
        history
    }

    /// Whether this SQLSTATE has blamed as many records as it may within `retry_limit`.
    pub fn has_spent_quota(&self, fault: &Fault) -> bool {
        // The code is a SQLSTATE, whose first two characters are its class. A shorter code is in no resource class.
        let class = fault.code.get(..2).unwrap_or_default();
        let most = if RESOURCE_CLASSES.contains(&class) {
            MOST_BLAMED_FOR_RESOURCE
        } else {
            MOST_BLAMED
        };
        let same = |(code, _): &&(String, Instant)| *code == fault.code;
        self.blamed_for.iter().filter(same).count() >= most
    }

    /// Counts a dead letter's failure. `failing`: the number of dead letters that are failing.
    pub fn record_letter_failure(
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
        let answers = self.events_answered - history.answers_at_first_failure;
        self.last_answered > history.call_at_first_failure
            && answers >= failing.div_ceil(LETTERS_PER_ANSWER)
    }

    /// Counts a record's failure towards an outage, and as a try. `may_compare`: whether answers to other events
    /// can blame this one.
    fn record_failure(
        &mut self,
        before: Option<&FailureHistory>,
        may_compare: bool,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        self.failures_in_a_row += 1;
        if before.is_none_or(|history| history.tries == 0) {
            self.update_recent(RecentResults::record_first_failure);
        }
        let is_outage = self.any_recent(RecentResults::is_outage);
        self.count_try(before, may_compare && !is_outage, now, limit)
    }

    /// Returns the history with one more try. It is blamed by comparison with other events, or else after `limit`.
    fn count_try(
        &mut self,
        before: Option<&FailureHistory>,
        may_compare: bool,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        let mut history = before.copied().unwrap_or(FailureHistory::new(now));
        // This is its first failure. An earlier history has only postponed calls.
        if history.tries == 0 {
            (history.call_at_first_failure, history.since) = (self.last_begun, now);
            history.answers_at_first_failure = self.events_answered;
        }
        history.tries += 1;
        history.is_blamed |= may_compare
            && self.last_answered > history.call_at_first_failure
            && !self.any_recent(|recent| history.tries < MINIMUM_TRIES + recent.extra_tries());
        let since = history
            .since
            .max(self.limit_applied_at.unwrap_or(history.since));
        if !history.is_blamed && now.saturating_duration_since(since) >= limit {
            history.is_blamed = true;
            self.limit_applied_at = Some(now);
        }
        history
    }

    /// Enters a result in the records of the partition and of its topic.
    fn update_recent(&mut self, update: impl Fn(&mut RecentResults)) {
        update(&mut self.recent);
        if let Some(topic) = &self.topic {
            update(&mut topic.lock());
        }
    }

    /// Whether the record of the partition, or that of its topic, meets the condition.
    fn any_recent(&self, condition: impl Fn(&RecentResults) -> bool) -> bool {
        condition(&self.recent) || self.topic.as_ref().is_some_and(|it| condition(&it.lock()))
    }
}

impl FailureHistory {
    fn new(now: Instant) -> FailureHistory {
        FailureHistory {
            tries: 0,
            postponed: 0,
            call_at_first_failure: 0,
            answers_at_first_failure: 0,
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

    /// Counts a call that met the handler's rate limit. That time does not count for `retry_limit`.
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
        random.up_to(
            FIRST_PAUSE
                .saturating_mul(1 << calls.min(20))
                .min(LONGEST_PAUSE),
        )
    }

    pub fn failing_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }

    /// Whether it is time to find out if other events do better.
    pub fn has_minimum_tries(&self) -> bool {
        self.tries >= MINIMUM_TRIES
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
            let call = health.begin_call();
            if !fails(event) {
                health.record_answer(call);
                before.inspect(|history| health.record_recovery(history));
                continue;
            }
            match health.record_request_failure(before.as_ref(), now, LIMIT) {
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

    fn partitions_of_a_topic<const N: usize>() -> [HandlerHealth; N] {
        let topic = TopicResults::default();
        [(); N].map(|()| HandlerHealth::in_topic(topic.clone()))
    }

    fn answer(health: &mut HandlerHealth) {
        let call = health.begin_call();
        health.record_answer(call);
    }

    fn fail(health: &mut HandlerHealth, before: Option<FailureHistory>) -> FailureHistory {
        health.begin_call();
        health.record_request_failure(before.as_ref(), Instant::now(), LIMIT)
    }

    /// Returns the tries after which a new event is blamed, if one other event succeeds after its first failure.
    fn tries_until_blamed(health: &mut HandlerHealth) -> Option<u32> {
        let mut history = fail(health, None);
        answer(health);
        (2..100).find(|_| {
            history = fail(health, Some(history));
            history.is_blamed()
        })
    }

    #[test]
    fn failures_in_other_partitions_are_an_outage_until_answers_displace_them() {
        let [mut own, mut others @ ..] = partitions_of_a_topic::<8>();
        for other in &mut others {
            fail(other, None);
        }
        assert_eq!(tries_until_blamed(&mut own), None);
        (0..32).for_each(|_| answer(&mut others[0]));
        assert_eq!(tries_until_blamed(&mut own), Some(3));
    }

    #[test]
    fn failures_that_a_retry_cured_in_another_partition_raise_the_tries() {
        let [mut own, mut other] = partitions_of_a_topic();
        let once = fail(&mut other, None);
        let twice = fail(&mut other, Some(once));
        answer(&mut other);
        other.record_recovery(&twice);
        assert_eq!(tries_until_blamed(&mut own), Some(5));
    }

    #[test]
    fn healthy_partitions_hide_neither_an_outage_of_one_nor_its_cured_failures() {
        for (failures, is_cured, expected) in [(7, false, None), (2, true, Some(5))] {
            let [mut own, mut healthy] = partitions_of_a_topic();
            for _ in 0..failures {
                let history = fail(&mut own, None);
                if is_cured {
                    answer(&mut own);
                    own.record_recovery(&history);
                }
            }
            (0..500).for_each(|_| answer(&mut healthy));
            assert_eq!(tries_until_blamed(&mut own), expected);
        }
    }

    #[test]
    fn a_missing_table_blames_one_event_per_limit_and_a_lock_three() {
        let start = Instant::now();
        let is_blamed = |health: &mut HandlerHealth, code: &str, after| {
            let fault = Fault::event(code, String::new());
            let mut history = None;
            for _ in 0..5 {
                health.begin_call();
                history = Some(health.record_function_failure(
                    history.as_ref(),
                    &fault,
                    start + after,
                    LIMIT,
                ));
                let other = health.begin_call();
                health.record_answer(other);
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
