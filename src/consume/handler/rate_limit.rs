//! `consumer.rate_limit`: the most events a second for one handler, over all partitions of this process.
//! Handler `http` waits before each request, and handler `sql` after each batch.

use std::time::{Duration, Instant};

use tokio::{sync::Mutex, time::sleep_until};

/// Timers are late by some milliseconds. Calls make up for that much.
const SLACK: Duration = Duration::from_millis(5);

pub struct RateLimit {
    per_second: u32,
    /// The earliest time of the next call. The lock is fair, so all partitions get their turn.
    next: Mutex<Instant>,
}

impl RateLimit {
    /// Returns `None` for 0, which means no limit.
    pub fn new(per_second: u32) -> Option<Self> {
        (per_second > 0).then(|| RateLimit {
            per_second,
            next: Mutex::new(Instant::now()),
        })
    }

    /// The most events of a batch: those of a tenth of a second, so that the load is even. It is
    /// at least 10 if the rate allows, because an event is blamed by comparing it with others of its batch.
    pub fn batch_rows(&self) -> usize {
        (self.per_second / 10).max(self.per_second.min(10)) as usize
    }

    /// Waits until one call may begin, and then for `ready`. Later calls wait meanwhile, so that
    /// they do not all begin at once when `ready` ends.
    pub async fn admit<T>(&self, ready: impl Future<Output = T>) -> T {
        let mut next = self.next.lock().await;
        if Instant::now() < *next {
            sleep_until((*next).into()).await;
        }
        let ready = ready.await;
        let now = Instant::now();
        // If this call begins late, the next one may follow that much sooner, by at most `SLACK`.
        *next = now + self.time_of(1) - now.saturating_duration_since(*next).min(SLACK);
        ready
    }

    /// Waits until the time of a batch that began at `began` is over. It waits after the batch,
    /// because only then the number of applied events is known, and no transaction is open.
    pub async fn pause_after(&self, events: u64, began: Instant) {
        let mut next = self.next.lock().await;
        *next = began.max(*next) + self.time_of(events);
        sleep_until((*next).into()).await;
    }

    fn time_of(&self, events: u64) -> Duration {
        Duration::from_secs(events) / self.per_second
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn calls_keep_the_rate_also_after_a_pause() {
        let limit = RateLimit::new(200).unwrap();
        let resumed = Instant::now() + Duration::from_millis(100);
        let call = |_| limit.admit(sleep_until(resumed.into()));
        join_all((0..21).map(call)).await;
        assert!(Instant::now() + SLACK >= resumed + Duration::from_millis(100));
    }

    #[tokio::test]
    async fn the_batches_of_all_partitions_share_the_rate() {
        let (limit, began) = (RateLimit::new(1000).unwrap(), Instant::now());
        join_all((0..3).map(|_| limit.pause_after(40, began))).await;
        assert!(began.elapsed() >= Duration::from_millis(120));
    }

    #[test]
    fn a_batch_has_at_most_the_events_of_a_second() {
        let rows = [1, 7, 50, 2000].map(|rate| RateLimit::new(rate).unwrap().batch_rows());
        assert_eq!(rows, [1, 7, 10, 200]);
    }
}
