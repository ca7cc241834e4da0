//! Commits that are in the WAL and in the stream, but wait for a synchronous standby.

use std::{collections::BTreeSet, time::Duration};

use walpost::core::wal::xid_snapshot::XidSnapshot;

/// The low 32 bits of the IDs wrap around early in each history.
const FIRST_XID: u64 = (1 << 32) - 20;

/// A healthy standby confirms a commit after this time.
const STANDBY_DELAY: Duration = Duration::from_millis(4);

/// One transaction in so many has `synchronous_commit = local`, and finishes before earlier ones.
const LOCAL_ONE_IN: u64 = 5;

struct Waiting {
    xid: u64,
    until: Duration,
    events: Vec<usize>,
}

pub struct Commits {
    /// `synchronous_standby_names` is not empty.
    is_synchronous: bool,
    /// The standby confirms nothing until then.
    silent_until: Duration,
    next_xid: u64,
    waiting: Vec<Waiting>,
    /// Events whose commits still waited when a standby was promoted without them.
    undone: BTreeSet<usize>,
}

impl Commits {
    pub fn new() -> Self {
        Commits {
            is_synchronous: false,
            silent_until: Duration::ZERO,
            next_xid: FIRST_XID,
            waiting: Vec::new(),
            undone: BTreeSet::new(),
        }
    }

    pub fn is_synchronous(&self) -> bool {
        self.is_synchronous
    }

    /// Sets or empties `synchronous_standby_names`.
    pub fn set_synchronous(&mut self, is_synchronous: bool) {
        self.is_synchronous = is_synchronous;
        if !is_synchronous {
            self.release_all();
        }
    }

    pub fn silence_standby(&mut self, until: Duration) {
        self.silent_until = until;
    }

    /// Returns the ID that the stream gives for the next commit.
    pub fn next_xid(&self) -> u32 {
        self.next_xid as u32
    }

    pub fn commit(&mut self, clock: Duration, events: &[usize]) {
        if self.is_synchronous && !self.next_xid.is_multiple_of(LOCAL_ONE_IN) {
            self.waiting.push(Waiting {
                xid: self.next_xid,
                until: clock.max(self.silent_until) + STANDBY_DELAY,
                events: events.to_vec(),
            });
        }
        self.next_xid += 1;
    }

    /// Finishes the commits that the standby has confirmed by now.
    pub fn tend(&mut self, clock: Duration) {
        self.waiting.retain(|waiting| clock < waiting.until);
    }

    /// Finishes all commits without the standby, as a restart does.
    pub fn release_all(&mut self) {
        self.waiting.clear();
    }

    /// Records that these events never become visible.
    pub fn undo(&mut self, events: impl Iterator<Item = usize>) {
        self.undone.extend(events);
    }

    /// Returns the events that no other session has seen.
    pub fn invisible(&self) -> BTreeSet<usize> {
        let waiting = self.waiting.iter().flat_map(|waiting| &waiting.events);
        waiting.chain(&self.undone).copied().collect()
    }

    /// Returns `pg_current_snapshot()`, which lists no transaction after the newest finished one.
    pub fn snapshot(&self) -> XidSnapshot {
        let mut running: Vec<_> = self.waiting.iter().map(|waiting| waiting.xid).collect();
        let mut xmax = self.next_xid;
        while running.pop_if(|xid| *xid + 1 == xmax).is_some() {
            xmax -= 1;
        }
        XidSnapshot::new(xmax, running)
    }
}
