//! The token bucket behind `--rate`. It spreads the rows evenly, and does not make up for a pause.

use std::{num::NonZeroU32, time::Instant};

/// The bucket holds the rows of this time. The event loop ticks several times within it.
const BURST_SECONDS: f64 = 0.1;

pub struct Pace {
    per_second: Option<f64>,
    /// The number of rows that may be sent now.
    tokens: f64,
    refilled_at: Instant,
}

impl Pace {
    /// Without a rate there is no limit.
    pub fn new(per_second: Option<NonZeroU32>, now: Instant) -> Pace {
        Pace {
            per_second: per_second.map(|rate| f64::from(rate.get())),
            tokens: 1.0,
            refilled_at: now,
        }
    }

    /// Takes the token for one row. Returns `false` if there is none yet.
    pub fn try_take(&mut self, now: Instant) -> bool {
        let Some(per_second) = self.per_second else {
            return true;
        };
        let elapsed = now
            .saturating_duration_since(self.refilled_at)
            .as_secs_f64();
        self.refilled_at = now;
        let burst = (per_second * BURST_SECONDS).max(1.0);
        self.tokens = (self.tokens + elapsed * per_second).min(burst);
        let has_token = self.tokens >= 1.0;
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn count(pace: &mut Pace, at: Instant) -> usize {
        (0..100_000).take_while(|_| pace.try_take(at)).count()
    }

    #[test]
    fn rows_are_spread_and_a_pause_is_not_made_up_for() {
        let start = Instant::now();
        let mut pace = Pace::new(NonZeroU32::new(200), start);
        let ms = |ms| start + Duration::from_millis(ms);
        let rows = (0..=20)
            .map(|n| count(&mut pace, ms(50 * n)))
            .sum::<usize>();
        assert!((200..=201).contains(&rows), "{rows} in a second");
        assert_eq!(count(&mut pace, ms(60_000)), 20);
        let mut slow = Pace::new(NonZeroU32::new(2), start);
        let rows = (0..=100)
            .map(|n| count(&mut slow, ms(50 * n)))
            .sum::<usize>();
        assert!((10..=11).contains(&rows), "{rows} in five seconds");
        assert_eq!(count(&mut Pace::new(None, start), start), 100_000);
    }
}
