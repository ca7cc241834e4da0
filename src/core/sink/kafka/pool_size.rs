//! Decides how many producers the [pool](super::pool) has, from the time that records wait for their
//! acknowledgements.
//!
//! A *round* is one request for each partition that a broker leads, one after the other. If records
//! wait for long rounds, more producers help, up to one for each of those partitions.
//!
//! The wait alone does not show whether a broker is distant or busy. At a busy broker each further
//! producer only queues requests that later records cannot join. So a pool that is slower than one
//! producer would be is given up, and is tried again after a pause.
//!
//! A failure leaves a single producer. If the load needs more connections, its waits look like those at a
//! busy broker. So the pool returns to its last proved size without a measurement.

use std::time::{Duration, Instant};

use crate::base::backoff::Backoff;

/// Waits are summed up over this time.
const PERIOD: Duration = Duration::from_millis(500);

/// A mean wait below this is not worth more threads and connections.
const SLOW: Duration = Duration::from_millis(10);

/// A shorter round than this is not worth more threads and connections.
const LONG_ROUND: Duration = Duration::from_millis(20);

/// Replaces [`LONG_ROUND`] during a backlog, whose batches grow while they wait.
const LONG_ROUND_OF_BACKLOG: Duration = Duration::from_millis(250);

/// The requests that a producer builds ahead for a broker: five in flight, and the next one.
const REQUESTS_AHEAD: usize = 6;

/// How many periods in a row must call for another size. One slow period may be a new connection, and two or
/// three may be a broker's pause.
const PERIODS_TO_GROW: u32 = 2;
const PERIODS_TO_SHRINK: u32 = 4;

/// From this many bytes in a round trip on, a single connection may not keep up. With Kafka's default
/// `socket.receive.buffer.bytes` it carries about 100 kB.
const CONNECTION_BYTES: u32 = 64 << 10;

/// The pause after a pool was given up, or could not reach every leader. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const LONGEST_PAUSE: Duration = Duration::from_secs(900);

/// The waits of the records that were acknowledged in one period.
#[derive(Clone, Copy, Default)]
struct Waits {
    records: u32,
    total: Duration,
    /// The size of their keys and payloads.
    bytes: u64,
    has_backlog: bool,
}

fn times(request: Duration, count: usize) -> Duration {
    request.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

impl Waits {
    fn mean(&self) -> Duration {
        self.total / self.records
    }

    /// Returns whether so many bytes were acknowledged that the link may limit a single producer.
    fn fill_a_connection(&self, request: Duration) -> bool {
        let in_round_trip = self.bytes as f64 * request.div_duration_f64(PERIOD);
        in_round_trip >= f64::from(CONNECTION_BYTES)
    }

    /// Returns whether records waited longer than they would in a single producer. Large batches take
    /// long in any case, also when the stream has no backlog because all of it is in flight.
    fn exceed_one_producer(&self, request: Duration, partitions: usize) -> bool {
        !self.has_backlog
            && !self.fill_a_connection(request)
            && self.mean() > times(request, partitions + REQUESTS_AHEAD).max(SLOW)
    }

    /// Returns whether records waited for the requests of a leader's other `partitions`.
    /// `request` is the time that one takes if the broker is idle.
    fn are_for_other_partitions(&self, request: Duration, partitions: usize) -> bool {
        let round = times(request, partitions);
        let mean = self.mean();
        let long_round = if self.has_backlog {
            LONG_ROUND_OF_BACKLOG
        } else {
            LONG_ROUND
        };
        // A record waits for its partition's last request, a round, and its own request. A longer
        // wait shows busy brokers, and more connections would only bring them smaller requests.
        let is_busy = mean > round.saturating_add(request.saturating_mul(2));
        // On average, at least two records were in flight.
        self.total >= 2 * PERIOD && mean >= SLOW && round >= long_round && !is_busy
    }
}

/// Why the pool is to have another size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Records wait so long on average for the requests of other partitions.
    Slow(Duration),
    /// Records wait so long on average, which is longer than with a single producer.
    Crowded(Duration),
    /// The pool had that size before a failure.
    Restore,
}

/// How many producers the pool has, and whether another number would be better. It begins with one.
pub struct PoolSize {
    size: usize,
    /// The size to which the pool returns after a failure.
    proved: usize,
    most: usize,
    waits: Waits,
    /// The shortest wait of all records so far. That of one period would rise with the brokers' load.
    shortest_wait: Duration,
    period_began: Instant,
    /// How many periods in a row called for more producers, and for fewer. Idle ones do not count.
    slow_periods: u32,
    crowded_periods: u32,
    paused_until: Option<Instant>,
    crowded_pause: Backoff,
    proof_pause: Backoff,
}

impl PoolSize {
    pub fn new(now: Instant, most: usize) -> Self {
        PoolSize {
            size: 1,
            proved: 1,
            most,
            waits: Waits::default(),
            shortest_wait: Duration::MAX,
            period_began: now,
            slow_periods: 0,
            crowded_periods: 0,
            paused_until: None,
            crowded_pause: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            proof_pause: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
        }
    }

    pub fn get(&self) -> usize {
        self.size
    }

    /// Notes how long a record of so many bytes has waited for its acknowledgement.
    #[inline]
    pub fn record_latency(&mut self, waited: Duration, bytes: u32) {
        self.waits.bytes += u64::from(bytes);
        self.waits.records += 1;
        self.waits.total += waited;
        self.shortest_wait = self.shortest_wait.min(waited);
    }

    pub fn on_backlog(&mut self) {
        self.waits.has_backlog = true;
    }

    /// Notes the size of a new pool.
    pub fn set(&mut self, size: usize) {
        self.size = size;
        self.slow_periods = 0;
        self.crowded_periods = 0;
    }

    /// Notes that a single producer replaces one that has ended.
    pub fn fall_back(&mut self) {
        // A pause that has kept a pool at its size must not delay its return.
        if self.size > 1 && self.proved > 1 {
            self.paused_until = None;
        }
        self.set(1);
    }

    /// Notes that proved candidates of this size succeed the present producers. A single one ends a
    /// crowded pool, and stays for a pause.
    pub fn on_proved(&mut self, now: Instant, size: usize) {
        self.proved = size;
        self.proof_pause.reset();
        if size == 1 {
            self.paused_until = Some(now + self.crowded_pause.longest());
        }
    }

    /// Keeps the size for a pause, and returns its length.
    pub fn on_failed_proof(&mut self, now: Instant) -> Duration {
        let pause = self.proof_pause.longest();
        self.paused_until = Some(now + pause);
        pause
    }

    /// Gives the pool up for the longest pause, and returns its length.
    pub fn on_shut_out(&mut self, now: Instant) -> Duration {
        self.proved = 1;
        self.paused_until = Some(now + LONGEST_PAUSE);
        LONGEST_PAUSE
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    /// Returns a better size: at once that from before a failure, and otherwise one at the end of a period.
    /// `partitions` counts those of one leader that take records now.
    pub fn adjust(
        &mut self,
        now: Instant,
        partitions: impl Fn() -> usize,
        may_replace: impl Fn(Reason) -> bool,
    ) -> Option<(usize, Reason)> {
        let is_reduced = self.size < self.proved && !self.is_paused(now);
        // Without open topics there would be no leader to prove the candidates.
        if is_reduced && may_replace(Reason::Restore) && partitions() > 1 {
            return Some((self.proved, Reason::Restore));
        }
        if now.duration_since(self.period_began) < PERIOD {
            return None;
        }
        self.period_began = now;
        let waits = std::mem::take(&mut self.waits);
        if waits.records == 0 || self.most == 1 || self.is_paused(now) {
            return None;
        }
        let request = self.shortest_wait;
        let partitions = partitions();
        let slow = Reason::Slow(waits.mean());
        let crowded = Reason::Crowded(waits.mean());
        let useful = partitions.min(self.most);
        let is_slow = useful > self.size
            && waits.are_for_other_partitions(request, partitions)
            && may_replace(slow);
        let is_crowded = self.size > 1 && waits.exceed_one_producer(request, partitions);
        let in_a_row = |periods: u32, holds| if holds { periods.saturating_add(1) } else { 0 };
        self.slow_periods = in_a_row(self.slow_periods, is_slow);
        self.crowded_periods = in_a_row(self.crowded_periods, is_crowded);
        let better = if self.slow_periods >= PERIODS_TO_GROW {
            (useful, slow)
        } else if self.crowded_periods >= PERIODS_TO_SHRINK && may_replace(crowded) {
            (1, crowded)
        } else {
            return None;
        };
        self.slow_periods = 0;
        self.crowded_periods = 0;
        Some(better)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size after periods of this many records, with their shortest and their usual wait
    /// in microseconds.
    fn size_after(partitions: usize, periods: &[(u32, u64, u64)]) -> usize {
        size_with(|_| {}, partitions, periods)
    }

    fn size_with(each: fn(&mut PoolSize), partitions: usize, periods: &[(u32, u64, u64)]) -> usize {
        let mut now = Instant::now();
        let mut size = PoolSize::new(now, 8);
        for &(records, shortest, usual) in periods {
            each(&mut size);
            for n in 0..records {
                let waited = Duration::from_micros(if n == 0 { shortest } else { usual });
                size.record_latency(waited, 100);
            }
            now += PERIOD;
            if let Some((better, _)) = size.adjust(now, || partitions, |_| true) {
                size.on_proved(now, better);
                size.set(better);
            }
        }
        size.get()
    }

    #[test]
    fn a_pool_grows_with_distance_or_many_partitions_and_has_at_most_a_producer_for_each() {
        let far = (500, 20_000, 28_000);
        assert_eq!([1, 6, 200].map(|n| size_after(n, &[far; 2])), [1, 6, 8]);
        assert_eq!(size_after(6, &[far, (0, 0, 0), far]), 6, "bursts");
        let near_and_busy = (50_000, 500, 30_000);
        assert_eq!([6, 200].map(|n| size_after(n, &[near_and_busy; 9])), [1, 8]);
    }

    #[test]
    fn a_slow_start_a_trickle_and_short_waits_keep_one_producer() {
        let (connecting, quick) = ((50, 300_000, 300_000), (500, 2_000, 2_500));
        assert_eq!(size_after(200, &[connecting, quick, connecting, quick]), 1);
        assert_eq!(size_after(200, &[(10, 20_000, 20_000); 9]), 1);
    }

    #[test]
    fn brokers_that_become_busy_get_no_more_connections() {
        let (idle, busy) = ((500, 2_500, 3_000), (500, 20_000, 70_000));
        assert_eq!(size_after(16, &[idle, busy, busy, busy]), 1);
    }

    #[test]
    fn a_pool_that_lengthens_the_wait_is_given_up_and_tried_again_ever_later() {
        let (alone, crowded) = ((30, 50_000, 700_000), (30, 1_950_000, 1_950_000));
        let mut periods = Vec::new();
        let mut size_then = |period, count| {
            periods.extend(vec![period; count]);
            size_after(16, &periods)
        };
        assert_eq!(size_then(alone, 2), 8);
        // From now on the broker's queue is never empty.
        let alone = (30, 300_000, 700_000);
        for pause in [120, 240] {
            assert_eq!(size_then(crowded, 3), 8, "a broker's pause");
            assert_eq!(size_then(crowded, 1), 1);
            assert_eq!(size_then(alone, pause), 1);
            assert_eq!(size_then(alone, 1), 8);
        }
        assert_eq!(size_with(PoolSize::on_backlog, 16, &periods[..9]), 8);
    }

    #[test]
    fn a_pool_stays_while_it_carries_more_than_one_connection_would() {
        let size_after_long_waits = |records| {
            let mut periods = vec![(50, 200_000, 400_000); 2];
            periods.extend([(records, 4_000_000, 4_000_000); 9]);
            size_after(6, &periods)
        };
        assert_eq!([500, 5_000].map(size_after_long_waits), [1, 6]);
    }

    #[test]
    fn a_pool_returns_to_its_proved_size_unless_it_was_given_up() {
        let now = Instant::now();
        let restored_after = |event: fn(&mut PoolSize, Instant), time| {
            let mut size = PoolSize::new(now, 8);
            size.on_proved(now, 6);
            size.set(6);
            event(&mut size, now);
            size.fall_back();
            size.adjust(now + time, || 6, |_| true)
                .map(|(size, _)| size)
        };
        let failed_growth = |size: &mut PoolSize, now| _ = size.on_failed_proof(now);
        assert_eq!(restored_after(failed_growth, Duration::ZERO), Some(6));
        let crowded = |size: &mut PoolSize, now| size.on_proved(now, 1);
        assert_eq!(restored_after(crowded, LONGEST_PAUSE), None);
        let shut_out = |size: &mut PoolSize, now| _ = size.on_shut_out(now);
        assert_eq!(restored_after(shut_out, LONGEST_PAUSE), None);
    }

    #[test]
    fn a_backlog_grows_the_pool_only_for_a_long_round() {
        let size = |wait| size_with(PoolSize::on_backlog, 16, &[(9_000, wait, 10 * wait); 4]);
        assert_eq!([3_000, 20_000].map(size), [1, 8]);
    }
}
