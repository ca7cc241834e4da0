//! Time as the core sees it. The core reads no clock: the driver passes the time with each call.

use std::time::{Duration, Instant};

use jiff::Timestamp;

/// The interval at which deadlines are checked.
pub const TICK: Duration = Duration::from_millis(50);

/// The time of an event, or of a turn of the loop.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock, for deadlines.
    pub instant: Instant,
    /// The wall clock, for timestamps in records.
    pub time: Timestamp,
}

impl Now {
    /// Returns the time since `earlier`, or zero if that is in the future.
    pub fn since(self, earlier: Instant) -> Duration {
        self.instant.saturating_duration_since(earlier)
    }
}
