//! Detects that the process was paused: by SIGSTOP, by a hypervisor, or by a machine that slept.
//! The server may have given the slot to another publisher meanwhile.

use std::time::{Duration, Instant};

use jiff::Timestamp;

use crate::core::clock::Now;

/// A longer gap between two events means that the process was paused.
pub const MAX_GAP: Duration = Duration::from_secs(2);

/// Compares each event's time with that of the previous one, on both clocks: the monotonic clock
/// stands still while the machine sleeps.
#[derive(Debug)]
pub struct PauseDetector {
    max_gap: Duration,
    last_instant: Instant,
    /// `None` before the first stream.
    last_time: Option<Timestamp>,
}

impl PauseDetector {
    pub fn new(now: Instant) -> Self {
        PauseDetector {
            max_gap: Duration::MAX,
            last_instant: now,
            last_time: None,
        }
    }

    /// Starts over for a new stream. The time between two streams is no pause, except for the
    /// part in which the machine slept.
    pub fn restart(&mut self, now: Now, wal_sender_timeout: Option<Duration>) {
        let awake = now.since(self.last_instant);
        let expected = self.last_time.and_then(|time| time.checked_add(awake).ok());
        *self = PauseDetector {
            max_gap: wal_sender_timeout.map_or(MAX_GAP, |timeout| MAX_GAP.min(timeout / 2)),
            last_instant: now.instant,
            last_time: expected.or(Some(now.time)),
        };
    }

    /// Records the time of an event. Returns the length of the pause before it, if there was one.
    #[inline]
    pub fn observe(&mut self, now: Now) -> Option<Duration> {
        let last_instant = std::mem::replace(&mut self.last_instant, now.instant);
        let last_time = self.last_time.replace(now.time);
        // The events of one batch share their time, so most rows end here.
        if last_instant == now.instant && last_time == Some(now.time) {
            return None;
        }
        let wall_gap = last_time.and_then(|last| now.time.duration_since(last).try_into().ok());
        let gap = now.since(last_instant).max(wall_gap.unwrap_or_default());
        (gap > self.max_gap).then_some(gap)
    }
}
