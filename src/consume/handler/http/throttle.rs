//! Slows a consumer's HTTP requests down while the service limits its rate, by status 429, or 503 with
//! `Retry-After`. All partitions of the process share one throttle.
//!
//! Such a refusal pauses all requests, and doubles the interval between two of them. Other responses shrink the
//! interval until it is gone. Lowering the concurrency would not do, as a single caller outruns most limits.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::time::sleep_until;

use crate::base::backoff::Backoff;

/// The interval after the first refusal, and the longest one. If the service allows less than one call a
/// second, the pauses after its refusals set the pace.
const FIRST_INTERVAL: Duration = Duration::from_millis(2);
const LONGEST_INTERVAL: Duration = Duration::from_secs(1);

/// The throttle ends once the interval is shorter than this.
const SHORTEST_INTERVAL: Duration = Duration::from_micros(100);

/// The interval shrinks by this factor for each second without a refusal, so it halves in about five.
const SHRINK: f64 = 0.87;

/// Timers are late by some milliseconds. Calls make up for that much.
const SLACK: Duration = Duration::from_millis(5);

/// The least pause after a refusal, whatever its `Retry-After` is. It doubles with each slowdown in a row.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

#[derive(Default)]
pub struct Throttle {
    /// Fair, so that all partitions get their turn.
    queue: tokio::sync::Mutex<()>,
    pace: Mutex<Pace>,
}

/// The permission for one call: the number of slowdowns before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThrottlePermit(u64);

impl Throttle {
    /// Waits until a call may begin.
    pub async fn acquire(&self) -> ThrottlePermit {
        let _first = self.queue.lock().await;
        loop {
            let permit = self.pace().acquire(Instant::now());
            match permit {
                Ok(permit) => return permit,
                Err(at) => sleep_until(at.into()).await,
            }
        }
    }

    /// The receiver refused the call for its rate. `pause`: its `Retry-After`.
    pub fn slow_down(&self, permit: ThrottlePermit, pause: Option<Duration>) {
        self.pace().slow_down(permit, pause, Instant::now());
    }

    /// The receiver gave any other answer.
    pub fn speed_up(&self, permit: ThrottlePermit) {
        self.pace().speed_up(permit, Instant::now());
    }

    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
struct Pace {
    slowdowns: u64,
    /// `None`: calls are not throttled.
    limit: Option<Limit>,
}

struct Limit {
    interval: Duration,
    /// No call begins before this.
    next: Instant,
    /// When the interval last shrank, or the last pause ends.
    shrunk_at: Instant,
    pauses: Backoff,
}

impl Pace {
    /// Returns a permit, or the time at which to try again.
    fn acquire(&mut self, now: Instant) -> Result<ThrottlePermit, Instant> {
        if let Some(limit) = &mut self.limit {
            if now < limit.next {
                return Err(limit.next);
            }
            // If this call begins late, the next one may follow that much sooner, by at most `SLACK`.
            limit.next = now + limit.interval - (now - limit.next).min(SLACK);
        }
        Ok(ThrottlePermit(self.slowdowns))
    }

    fn slow_down(&mut self, permit: ThrottlePermit, pause: Option<Duration>, now: Instant) {
        let limit = self.limit.get_or_insert(Limit {
            interval: Duration::ZERO,
            next: now,
            shrunk_at: now,
            pauses: PAUSES,
        });
        let mut pause = pause.unwrap_or_default();
        // Calls that were in flight together slow down once.
        if permit == ThrottlePermit(self.slowdowns) {
            self.slowdowns += 1;
            limit.interval = (limit.interval * 2).clamp(FIRST_INTERVAL, LONGEST_INTERVAL);
            // `longest` returns the backoff's pause without jitter, and doubles the next one.
            pause = pause.max(limit.pauses.longest());
        }
        limit.next = limit.next.max(now + pause);
        limit.shrunk_at = limit.next;
    }

    fn speed_up(&mut self, permit: ThrottlePermit, now: Instant) {
        // The answer to a call from before the last slowdown says nothing about the present pace.
        let (Some(limit), true) = (&mut self.limit, permit == ThrottlePermit(self.slowdowns))
        else {
            return;
        };
        let seconds = now.saturating_duration_since(limit.shrunk_at).as_secs_f64();
        limit.interval = limit.interval.mul_f64(SHRINK.powf(seconds));
        limit.shrunk_at = limit.shrunk_at.max(now);
        limit.pauses.reset();
        if limit.interval < SHORTEST_INTERVAL {
            self.limit = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Calls for `seconds`, as fast as allowed, a receiver that takes `rate` a second in bursts of
    /// five. Returns how many calls it took and refused.
    fn call(pace: &mut Pace, now: &mut Instant, seconds: u32, rate: f64) -> (f64, f64) {
        let (end, mut filled_at) = (*now + SECOND * seconds, *now);
        let (mut left, mut taken, mut refused) = (5.0, 0.0, 0.0);
        while *now < end {
            *now += Duration::from_micros(200);
            let Ok(permit) = pace.acquire(*now).map_err(|at| *now = at) else {
                continue;
            };
            left = f64::min(5.0, left + (*now - filled_at).as_secs_f64() * rate);
            filled_at = *now;
            if left >= 1.0 {
                (left, taken) = (left - 1.0, taken + 1.0);
                pace.speed_up(permit, *now);
            } else {
                refused += 1.0;
                pace.slow_down(permit, Some(SECOND), *now);
            }
        }
        (taken, refused)
    }

    #[test]
    fn calls_come_near_the_receivers_rate_and_speed_up_when_the_limit_is_gone() {
        for rate in [2.0, 50.0, 1000.0] {
            let (mut pace, mut now) = (Pace::default(), Instant::now());
            let (taken, refused) = call(&mut pace, &mut now, 120, rate);
            assert!(
                taken > 60.0 * rate && refused < 40.0,
                "{rate}: {taken}, {refused}"
            );
            call(&mut pace, &mut now, 90, 1e9);
            assert!(pace.limit.is_none(), "{rate}");
        }
    }

    #[test]
    fn a_pause_holds_whatever_calls_in_flight_are_answered() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        let permit = pace.acquire(now).unwrap();
        for _ in 0..48 {
            pace.slow_down(permit, Some(SECOND), now);
            pace.speed_up(permit, now);
        }
        assert_eq!(pace.acquire(now), Err(now + SECOND));
        assert!(pace.acquire(now + SECOND).is_ok());
        assert_eq!(
            pace.acquire(now + SECOND),
            Err(now + SECOND + FIRST_INTERVAL)
        );
    }
}
