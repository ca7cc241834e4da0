//! How many bytes a transaction may take, so that the brokers acknowledge them well within `transaction.timeout.ms`.
//!
//! Nothing tells the speed of a link or a quota in advance. So the limit begins small, doubles while full transactions are
//! quick, and falls after a slow one. A transaction always takes one record, however large.

use std::time::Duration;

use crate::fault;

/// The limit at the beginning, which a link of 2 kB/s carries within Kafka's default timeout.
const FIRST_BYTES: usize = 64 << 10;

/// A transaction is quick below this fraction of the timeout, and slow above that one. Twice a quick one is not slow.
const QUICK_DIVISOR: u32 = 8;
const SLOW_DIVISOR: u32 = 4;

#[derive(Clone, Copy, Debug)]
pub struct SizeLimit {
    bytes: usize,
}

impl Default for SizeLimit {
    fn default() -> Self {
        SizeLimit { bytes: FIRST_BYTES }
    }
}

impl SizeLimit {
    #[inline]
    pub fn is_reached(self, bytes: usize) -> bool {
        bytes >= self.bytes
    }

    /// Learns from a committed transaction of this size. One that was not full shows nothing about larger ones.
    pub fn on_committed(&mut self, bytes: usize, took: Duration, timeout: Duration) {
        if took > timeout / SLOW_DIVISOR {
            self.bytes = self.bytes.min(bytes) / 2;
        } else if took < timeout / QUICK_DIVISOR && self.is_reached(bytes) {
            self.bytes = bytes.saturating_mul(2);
        }
    }

    /// Begins small again, because what ended the last transaction may also have changed the speed.
    pub fn restart(&mut self) {
        self.bytes = self.bytes.min(FIRST_BYTES);
    }

    /// Makes the next transaction smaller than one of this size, which took too long.
    pub fn on_timed_out(&mut self, bytes: usize) {
        if !fault!(KeepSize) {
            self.bytes = self.bytes.min(bytes) / 4;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Sends full transactions at this rate in bytes a second. Returns the seconds that each took.
    fn send(limit: &mut SizeLimit, rate: f64, count: usize) -> Vec<f64> {
        let transaction = |_| {
            let took = Duration::from_secs_f64(limit.bytes as f64 / rate);
            if took < TIMEOUT {
                limit.on_committed(limit.bytes, took, TIMEOUT);
            } else {
                limit.on_timed_out(limit.bytes);
                limit.restart();
            }
            took.as_secs_f64()
        };
        (0..count).map(transaction).collect()
    }

    #[test]
    fn at_any_speed_a_transaction_soon_takes_a_small_part_of_the_timeout() {
        for rate in [300.0, 2e3, 150e3, 50e6] {
            let last = send(&mut SizeLimit::default(), rate, 20)[19];
            assert!((7.5..=15.0).contains(&last), "{rate}: {last}");
        }
    }

    #[test]
    fn a_link_that_becomes_slow_costs_one_transaction() {
        let mut limit = SizeLimit::default();
        send(&mut limit, 50e6, 20);
        let seconds = send(&mut limit, 150e3, 20);
        assert!(seconds[0] > 60.0 && seconds[1..].iter().all(|one| *one <= 15.0));
    }

    #[test]
    fn a_record_that_is_too_slow_is_soon_sent_alone() {
        let mut limit = SizeLimit::default();
        (0..5).for_each(|_| limit.on_timed_out(50 << 20));
        assert!(limit.is_reached(100));
    }

    #[test]
    fn small_transactions_do_not_raise_the_limit() {
        let mut limit = SizeLimit::default();
        (0..100).for_each(|_| limit.on_committed(500, Duration::ZERO, TIMEOUT));
        assert!(limit.is_reached(FIRST_BYTES));
    }
}
