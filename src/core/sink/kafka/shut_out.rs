//! Notices that a broker admits only some members of a [pool](super::pool), as under a limit on connections.
//!
//! A stall alone does not show that: an outage, a quota or a slow replica look the same. So the members' own connections
//! decide. That needs no acknowledgement, and none comes once the stalled rows fill the window.

use std::time::{Duration, Instant};

use super::{Enqueue, stalls::stalled_members, topic::Topic};

/// After a broker's restart the members reconnect one by one, within librdkafka's longest back-off of 10 s.
const PATIENCE: Duration = Duration::from_secs(12);

#[derive(Default)]
pub struct ShutOut {
    since: Option<Instant>,
}

impl ShutOut {
    /// Returns the address of a leader once it has shut a member out for long enough. `pool` has `size` members, and is
    /// `None` while it takes no records.
    pub fn observe<'a>(
        &mut self,
        now: Instant,
        pool: Option<&impl Enqueue>,
        size: usize,
        topics: &'a [Topic],
    ) -> Option<&'a str> {
        let stalls = topics.iter().flat_map(|topic| stalled_members(now, topic));
        let leader = pool.filter(|_| size > 1).and_then(|pool| {
            selective_leader(stalls, size, |member, leader| {
                pool.is_connected(member, leader)
            })
        });
        self.since = leader.map(|_| self.since.unwrap_or(now));
        self.since
            .take_if(|since| now.duration_since(*since) >= PATIENCE)?;
        leader
    }
}

/// Returns a leader to which a stalled member has no connection, while another member has one.
fn selective_leader<'a>(
    stalls: impl Iterator<Item = (usize, &'a str)>,
    size: usize,
    is_connected: impl Fn(usize, &str) -> Option<bool>,
) -> Option<&'a str> {
    let mut found = None;
    for (member, leader) in stalls {
        // Its request may be on the wire, and all topics would wait for the answer while the pool drains.
        if is_connected(member, leader) != Some(false) {
            return None;
        }
        if found.is_none() && (0..size).any(|other| is_connected(other, leader) == Some(true)) {
            found = Some(leader);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_broker_differs_from_one_that_is_down_or_slow() {
        let is_connected = |member, leader: &str| match leader {
            "full" => Some(member == 0),
            "down" => Some(false),
            "slow" => Some(true),
            _ => None,
        };
        let after_stalls_at = |leaders: &[&'static str]| {
            selective_leader(leaders.iter().map(|leader| (1, *leader)), 2, is_connected)
        };
        assert_eq!(after_stalls_at(&["down", "full"]), Some("full"));
        for leaders in [&["down"][..], &["slow"], &["unknown"], &["full", "slow"]] {
            assert_eq!(after_stalls_at(leaders), None, "{leaders:?}");
        }
    }
}
