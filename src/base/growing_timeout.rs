//! The timeout of a request that is retried. A slow server looks like a silent one, and with a fixed timeout every
//! attempt would fail. So the timeout doubles whenever it runs out.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

/// Only a success within this fraction of the first timeout restores it. Otherwise the small requests on a slow link
/// would take away the time that a large one needs.
const QUICK_DIVISOR: u32 = 20;

#[derive(Debug)]
pub struct GrowingTimeout {
    first: Duration,
    longest: Duration,
    doublings: AtomicU32,
}

impl GrowingTimeout {
    pub const fn new(first: Duration, longest: Duration) -> Self {
        GrowingTimeout {
            first,
            longest,
            doublings: AtomicU32::new(0),
        }
    }

    pub fn get(&self) -> Duration {
        let factor = 2_u32.saturating_pow(self.doublings.load(Relaxed));
        self.first.saturating_mul(factor).min(self.longest)
    }

    /// Returns a limit with which the server gives up just before we do. Its failure counts as a timeout.
    pub fn for_server(&self) -> Duration {
        self.get() * 9 / 10
    }

    /// Adapts the timeout to an attempt that took this long. An early failure changes nothing.
    pub fn record(&self, took: Duration, is_success: bool) {
        if is_success && took < self.first / QUICK_DIVISOR {
            self.doublings.store(0, Relaxed);
        }
        // A client library may give up a little early, too.
        if !is_success && took >= self.for_server() && self.get() < self.longest {
            self.doublings.fetch_add(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_doubles_up_to_its_bound_until_an_answer_is_quick() {
        let timeout = GrowingTimeout::new(Duration::from_secs(2), Duration::from_secs(7));
        for (millis, is_success, seconds) in [
            (5, false, 2),
            (1999, false, 4),
            (2400, true, 4),
            (5, false, 4),
            (4000, false, 7),
            (7000, false, 7),
            (500, true, 7),
            (5, true, 2),
        ] {
            timeout.record(Duration::from_millis(millis), is_success);
            assert_eq!(timeout.get().as_secs(), seconds, "after {millis} ms");
        }
    }
}
