//! How many requests an HTTP handler keeps open over all its partitions. More requests than a service has workers
//! only wait in its queue, ahead of its other callers. The *window* grows until the results show such a queue.
//!
//! - The *usual time* is the lowest mean of 16 successes since the last cut or quiet moment. A moment is *quiet* if a
//!   result comes while at most `concurrency` requests are open.
//! - A result is *late* if it takes a second longer than that, or times out.
//! - A request is *overtaken* once a later one has succeeded in time. A queue delays all requests, so this one is
//!   slow for a reason of its own.
//!
//! | event | the window |
//! |---|---|
//! | a success | grows by one, up to twice the requests that have begun; for two minutes after a cut, by a quarter |
//! | eight late results in a row | is cut to half of what was open |
//! | no result for 5 s while such requests fill it | doubles, because the service may just be slow, or some events may hang |
//! | a quick failure | stays |
//!
//! # Invariants
//!
//! - A partition may send while the window has room, or while it has less than its *share*. A share is at least
//!   one request, so no partition waits for another.
//! - Busy topics have equal parts of the window, and their busy partitions equal shares of those. So a large topic
//!   that hangs leaves a small one half of the window.
//! - The window is never below `concurrency`, so a lone partition keeps all its requests.
//! - Requests that wait for a rate limit fill the window, but do not make it grow: the service has not seen them.
//! - An overtaken request counts neither as late nor against a share. Otherwise hanging events would stop their
//!   partition, and no success could get them blamed.
//! - A cut forgets the usual time and all earlier requests. So one queue causes one cut, and a service that has
//!   become slower gets its requests back.
//! - In a quiet moment only a timeout is late, because a cut could not shorten any queue. So each burst learns its own
//!   usual time, and slow events after quick ones cause no cut.
//! - `consumer.max_requests` fixes the window at any size. Results then change nothing.
//!
//! # Limits
//!
//! `consumer.max_requests` exists for the queues that the results show too late, or never:
//!
//! - If a service with few workers is silent for 5 s, the window doubles before any result can be late.
//! - A plain 503 is a quick failure, so a service that sheds load does not shrink the window.
//! - Requests that bypass the queue, such as those that a proxy answers, overtake all that wait in it.
//! - A service that suddenly becomes slow has received a whole window before the first cut.
//!
//! # Example
//!
//! A service answers 40 requests a second, and the usual time is 0.5 s. Above 60 open requests the results are late.
//! If 68 were open when the eighth of those began, the window falls to 34. It then grows by ten a second.

mod hidden_queue;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use self::hidden_queue::HiddenQueueDetector;

const FIRST_SIZE: usize = 32;

/// A process has no more connections.
const LARGEST_SIZE: f64 = 1024.0;

/// The successes in one mean. With 8, uneven times cause needless cuts.
const SAMPLE: u32 = 16;

const LATE_AFTER: Duration = Duration::from_secs(1);
const MOST_LATE: u32 = 8;

/// With 1 s, a proxy that is slow to connect would be flooded.
const SILENCE: Duration = Duration::from_secs(5);

const SLOW_GROWTH: f64 = 0.25;
const SLOW_GROWTH_FOR: Duration = Duration::from_secs(120);

/// The number of a request that has not begun, and so cannot be overtaken.
const NOT_BEGUN: u64 = u64::MAX;

/// Identifies a partition among those of all the handler's topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareId {
    topic: usize,
    number: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct RequestStart {
    /// Requests are numbered from 1 as they begin.
    number: u64,
    at: Instant,
    /// The handler's open requests at that time.
    open: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestEnd {
    Succeeded,
    Failed,
    TimedOut,
}

#[derive(Debug, Default)]
pub struct RequestWindow {
    size: f64,
    /// `None`: the size is fixed.
    smallest: Option<f64>,
    /// The numbers of the open requests, for each partition that has any.
    shares: BTreeMap<ShareId, Vec<u64>>,
    /// By topic, the number of those partitions, unless it is 0.
    busy_topics: BTreeMap<usize, usize>,
    topic_numbers: BTreeMap<String, usize>,
    open: usize,
    /// The open requests that have begun.
    in_flight: usize,
    last_share: u64,
    last_begun: u64,
    /// The newest request that has succeeded in time.
    last_in_time: u64,
    /// When the window last had room, got a result, or doubled.
    silent_since: Option<Instant>,
    since_cut: ResultsSinceCut,
    hidden_queue: HiddenQueueDetector,
}

#[derive(Debug, Default)]
struct ResultsSinceCut {
    cut_at: Option<Instant>,
    /// The newest request that began before the cut.
    last_ignored: u64,
    usual_time: Option<Duration>,
    sample_count: u32,
    sample_time: Duration,
    late_in_a_row: u32,
}

impl RequestWindow {
    pub fn adaptive(concurrency: usize) -> Self {
        RequestWindow {
            smallest: Some(concurrency as f64),
            ..Self::fixed(FIRST_SIZE.max(concurrency))
        }
    }

    pub fn fixed(size: usize) -> Self {
        RequestWindow {
            size: size as f64,
            ..Self::default()
        }
    }

    pub fn size(&self) -> usize {
        self.size.ceil() as usize
    }

    pub fn new_share(&mut self, topic: &str) -> ShareId {
        self.last_share += 1;
        let next = self.topic_numbers.len();
        ShareId {
            topic: *self.topic_numbers.entry(topic.into()).or_insert(next),
            number: self.last_share,
        }
    }

    /// Returns how many further requests a partition may open. A full window first doubles if it has been silent.
    pub fn room(&mut self, share: ShareId, now: Instant) -> usize {
        if self.open < self.size() {
            self.silent_since = Some(now);
        } else if self.smallest.is_some()
            && self.in_flight >= self.size()
            && self.silent_since.is_some_and(|it| now >= it + SILENCE)
        {
            self.size = LARGEST_SIZE.min(2.0 * self.size);
            self.silent_since = Some(now);
        }
        let own = self.shares.get(&share);
        let in_topic = self.busy_topics.get(&share.topic);
        // This partition and its topic count as busy.
        let topics = self.busy_topics.len() + usize::from(in_topic.is_none());
        let partitions = in_topic.unwrap_or(&0) + usize::from(own.is_none());
        let equal = (self.size as usize / topics / partitions).max(1);
        let counted = own
            .into_iter()
            .flatten()
            .filter(|it| **it > self.last_in_time);
        let free = self.size().saturating_sub(self.open);
        free.max(equal.saturating_sub(counted.count()))
    }

    /// Counts a request as open. It may still wait for a rate limit before it begins.
    pub fn open(&mut self, share: ShareId) {
        let own = self.shares.entry(share).or_default();
        if own.is_empty() {
            *self.busy_topics.entry(share.topic).or_default() += 1;
        }
        own.push(NOT_BEGUN);
        self.open += 1;
    }

    /// Starts the clock for one of the partition's open requests.
    pub fn begin(&mut self, share: ShareId, now: Instant) -> RequestStart {
        self.last_begun += 1;
        self.in_flight += 1;
        let mut own = self.shares.get_mut(&share).into_iter().flatten();
        *own.find(|it| **it == NOT_BEGUN).expect("it is open") = self.last_begun;
        RequestStart {
            number: self.last_begun,
            at: now,
            open: self.open,
        }
    }

    /// Stops counting a request, with or without a result. `start` is `None` if it has not begun.
    pub fn close(&mut self, share: ShareId, start: Option<RequestStart>) {
        let number = start.map_or(NOT_BEGUN, |it| it.number);
        let own = self.shares.entry(share).or_default();
        let index = own.iter().position(|it| *it == number);
        own.swap_remove(index.expect("it is open"));
        if own.is_empty() {
            self.shares.remove(&share);
            self.busy_topics
                .entry(share.topic)
                .and_modify(|it| *it -= 1);
            self.busy_topics.retain(|_, partitions| *partitions > 0);
        }
        self.open -= 1;
        self.in_flight -= usize::from(start.is_some());
    }

    /// Passes a result to the [`HiddenQueueDetector`]. Returns the mean time of overtaken requests if they wait in a
    /// growing queue. A fixed window reports none, because `consumer.max_requests` also limits those requests.
    pub fn detect_hidden_queue(
        &mut self,
        start: RequestStart,
        end: RequestEnd,
        now: Instant,
    ) -> Option<Duration> {
        self.smallest?;
        let is_overtaken = end == RequestEnd::Succeeded && start.number < self.last_in_time;
        let overtaken = is_overtaken.then(|| now.saturating_duration_since(start.at));
        let size = self.size();
        self.hidden_queue
            .record(self.in_flight, size, overtaken, now)
    }

    /// Takes the result of a request that is still open. Returns whether it has caused a cut.
    pub fn record(&mut self, start: RequestStart, end: RequestEnd, now: Instant) -> bool {
        self.silent_since = Some(now);
        let results = &mut self.since_cut;
        let Some(smallest) = self.smallest else {
            return false;
        };
        if start.number <= results.last_ignored {
            return false;
        }
        if self.open as f64 <= smallest {
            results.forget_usual_time();
        }
        let took = now.saturating_duration_since(start.at);
        let is_late = end == RequestEnd::TimedOut
            || results.usual_time.is_some_and(|it| took > it + LATE_AFTER);
        if is_late && start.number > self.last_in_time {
            results.late_in_a_row += 1;
            if results.late_in_a_row == MOST_LATE {
                self.size = smallest.max(self.size.min(start.open as f64) / 2.0);
                *results = ResultsSinceCut {
                    cut_at: Some(now),
                    last_ignored: self.last_begun,
                    ..ResultsSinceCut::default()
                };
                return true;
            }
        } else if end == RequestEnd::Succeeded {
            if !is_late {
                results.late_in_a_row = 0;
                self.last_in_time = self.last_in_time.max(start.number);
            }
            if self.size < 2.0 * self.in_flight as f64 {
                let is_slow = results.cut_at.is_some_and(|at| now < at + SLOW_GROWTH_FOR);
                let step = if is_slow { SLOW_GROWTH } else { 1.0 };
                self.size = LARGEST_SIZE.min(self.size + step);
            }
            results.add_sample(took);
        }
        false
    }
}

impl ResultsSinceCut {
    fn forget_usual_time(&mut self) {
        self.usual_time = None;
        self.sample_count = 0;
        self.sample_time = Duration::ZERO;
    }

    fn add_sample(&mut self, took: Duration) {
        self.sample_count += 1;
        self.sample_time += took;
        if self.sample_count == SAMPLE {
            let mean = self.sample_time / SAMPLE;
            self.usual_time = Some(self.usual_time.map_or(mean, |it| it.min(mean)));
            self.sample_count = 0;
            self.sample_time = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::{RequestEnd::*, *};

    const SECOND: Duration = Duration::from_secs(1);

    /// Begins all requests that the partition may have with a `concurrency` of 16.
    fn fill(window: &mut RequestWindow, share: ShareId, now: Instant) -> Vec<RequestStart> {
        let own = window.shares.get(&share).map_or(0, Vec::len);
        let room = window.room(share, now).min(16 - own);
        (0..room).for_each(|_| window.open(share));
        (0..room).map(|_| window.begin(share, now)).collect()
    }

    #[derive(Debug, Default)]
    struct Backlog {
        successes: usize,
        /// For a worker.
        longest_wait: Duration,
        has_hidden_queue: bool,
    }

    /// Runs 48 backlogs for a minute. The requests go to the replicas in turn, which each have `workers` and their
    /// own time for a request.
    fn backlog(workers: usize, replicas: &[Duration]) -> Backlog {
        let mut window = RequestWindow::adaptive(16);
        let shares = [(); 48].map(|()| window.new_share("orders"));
        let start = Instant::now();
        let mut free_at = vec![VecDeque::from(vec![start; workers]); replicas.len()];
        let mut by_end = BTreeMap::new();
        let mut seen = Backlog::default();
        for now in (0..600).map(|tick| start + tick * SECOND / 10) {
            let mut ready = Vec::from(shares);
            while let Some(share) = ready.pop() {
                for request in fill(&mut window, share, now) {
                    let replica = request.number as usize % replicas.len();
                    let taken_at = free_at[replica].pop_front().unwrap().max(now);
                    seen.longest_wait = seen.longest_wait.max(taken_at - now);
                    let ends_at = taken_at + replicas[replica];
                    free_at[replica].push_back(ends_at);
                    by_end.insert((ends_at, request.number), (share, request));
                }
                if let Some(first) = by_end.first_entry().filter(|it| it.key().0 <= now) {
                    let (share, request) = first.remove();
                    let queue = window.detect_hidden_queue(request, Succeeded, now);
                    seen.has_hidden_queue |= queue.is_some();
                    window.record(request, Succeeded, now);
                    window.close(share, Some(request));
                    seen.successes += 1;
                    ready.push(share);
                }
            }
        }
        seen
    }

    #[test]
    fn four_workers_stay_busy_with_a_short_queue() {
        let seen = backlog(4, &[SECOND / 10]);
        assert!(
            seen.successes > 2350 && seen.longest_wait < 4 * SECOND,
            "{seen:?}"
        );
    }

    #[test]
    fn a_slow_service_without_a_limit_soon_gets_all_requests() {
        let seen = backlog(1000, &[3 * SECOND]);
        assert!(seen.successes > 15 * 768, "{seen:?}");
    }

    #[test]
    fn only_a_slower_replica_that_is_full_has_a_hidden_queue() {
        for (workers, slower, expected) in [
            (4, SECOND / 4, true),
            (4, SECOND / 5, false),
            (1000, 10 * SECOND, false),
        ] {
            let seen = backlog(workers, &[SECOND / 5, slower]);
            assert_eq!(seen.has_hidden_queue, expected, "{slower:?}: {seen:?}");
        }
    }

    #[test]
    fn a_full_window_leaves_each_partition_a_share_and_doubles_in_silence_unless_it_is_fixed() {
        for (mut window, later) in [
            (RequestWindow::adaptive(16), 64),
            (RequestWindow::fixed(32), 32),
        ] {
            let now = Instant::now();
            let shares = [(); 40].map(|()| window.new_share("orders"));
            let counts = shares.map(|it| fill(&mut window, it, now).len());
            assert_eq!(counts[..4], [16, 16, 10, 8]);
            assert_eq!(counts[39], 1);
            assert_eq!(window.room(shares[39], now + 4 * SECOND), 0);
            assert_eq!(window.size(), 32);
            window.room(shares[39], now + SILENCE);
            assert_eq!(window.size(), later);
        }
    }

    #[test]
    fn timeouts_cut_once_and_not_below_concurrency_and_quick_failures_change_nothing() {
        for (end, expected) in [(TimedOut, (1, 16)), (Failed, (0, 32))] {
            let mut window = RequestWindow::adaptive(16);
            let now = Instant::now();
            let share = window.new_share("orders");
            let mut cuts = fill(&mut window, share, now);
            cuts.retain(|it| window.record(*it, end, now));
            assert_eq!((cuts.len(), window.size()), expected);
        }
    }

    /// Begins `count` requests together, which all succeed after `took`. Returns the number of cuts.
    fn burst(window: &mut RequestWindow, count: usize, took: Duration) -> usize {
        let share = window.new_share("orders");
        let now = Instant::now();
        (0..count).for_each(|_| window.open(share));
        let requests = Vec::from_iter((0..count).map(|_| window.begin(share, now)));
        let mut cuts = 0;
        for request in requests {
            cuts += usize::from(window.record(request, Succeeded, now + took));
            window.close(share, Some(request));
        }
        cuts
    }

    #[test]
    fn slow_events_after_quick_ones_cut_only_without_a_quiet_moment_between() {
        for (lasting, slow, cuts) in [(0, 100, 0), (0, 16, 0), (15, 100, 0), (16, 100, 1)] {
            let mut window = RequestWindow::adaptive(16);
            let other = window.new_share("orders");
            (0..lasting).for_each(|_| window.open(other));
            burst(&mut window, 100, SECOND / 20);
            assert_eq!(burst(&mut window, slow, 3 * SECOND), cuts, "{lasting}");
        }
    }

    #[test]
    fn a_large_topic_that_hangs_leaves_a_small_one_half_of_the_window() {
        let mut window = RequestWindow::adaptive(16);
        let now = Instant::now();
        let idle = window.new_share("refunds");
        window.open(idle);
        window.close(idle, None);
        for _ in 0..48 {
            let hanging = window.new_share("orders");
            fill(&mut window, hanging, now);
        }
        let small = window.new_share("visits");
        assert_eq!(window.room(small, now), 16);
    }

    #[test]
    fn only_requests_that_have_begun_make_it_grow_and_only_to_the_largest_size() {
        for (begun, expected) in [(3, 600), (700, 1024)] {
            let mut window = RequestWindow::adaptive(600);
            let now = Instant::now();
            let share = window.new_share("orders");
            (0..700).for_each(|_| window.open(share));
            let requests = Vec::from_iter((0..begun).map(|_| window.begin(share, now)));
            window.record(requests[0], Succeeded, now);
            window.room(share, now + SILENCE);
            window.record(requests[1], Succeeded, now + SILENCE);
            assert_eq!(window.size(), expected);
        }
    }

    #[test]
    fn overtaken_requests_neither_fill_a_share_nor_cut() {
        let mut window = RequestWindow::adaptive(16);
        let now = Instant::now();
        let shares = [(); 3].map(|()| window.new_share("orders"));
        let [hanging, _, later] = shares.map(|it| fill(&mut window, it, now));
        assert_eq!(window.room(shares[0], now), 0);
        window.record(later[0], Succeeded, now);
        assert_eq!(window.room(shares[0], now), 11);
        assert!(!hanging.iter().any(|it| window.record(*it, TimedOut, now)));
    }
}
