//! The sink's two producers, and how many records each of them still has to report.
//!
//! The *main producer* sends all ordinary records. The *probe producer* sends the records of a refused
//! batch one at a time. A healthy row passes [`Producers::enqueue`], [`Producers::on_accepted`] and
//! [`Producers::on_report`]. The other methods replace a producer.
//!
//! The main producer is *abandoned* when it fails, or *retired* when it works but one with other
//! settings is wanted. In both cases its queue is *purged*: the records that it has not sent are
//! dropped, and are reported as failed. It then *drains*: it takes no record, and reports the rest.
//!
//! | state | it is abandoned or retired | it has reported all records | the next one is installed |
//! |---|---|---|---|
//! | `Ready` | `Draining` | `Ready` | a bug |
//! | `Draining` | `Draining` | `Absent` | a bug |
//! | `Absent` | `Absent` | `Absent` | `Ready` |
//!
//! # Invariant
//!
//! A producer is replaced only after it has reported every record that it took. Otherwise one of its
//! records could arrive behind newer ones. So all topics wait for a drain, which lasts until each
//! request on the wire is answered or has lost its connection.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Enqueue, ProducerFailure, ProducerRole, error_code::Code, pool::MemberAssignment};
use crate::{
    base::backoff::Backoff,
    core::{ledger::Seq, record::mapper::Record},
    fault,
};

/// How often a producer that is to end is purged again. One purge is not enough, because a request
/// whose connection breaks goes back into the queue.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the main producer may drain before that is reported as an outage.
const SLOW_DRAIN: Duration = Duration::from_secs(30);

/// How long the main producer has been draining.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    /// The drain has begun since the last tick, and the next one notes the time.
    Begun,
    Since(Instant),
    /// The drain was reported as slow.
    Slow,
}

enum Main<P> {
    Ready(P),
    Draining(P, Drain),
    Absent,
}

pub struct Producers<P> {
    main: Main<P>,
    /// The main producer ends without having failed.
    is_retiring: bool,
    /// The pool of producers that replaces the retired one after its drain, and the pool's size.
    successor: Option<(P, usize)>,
    /// The main producer may be a pool of several. This divides the partitions among them.
    assignment: MemberAssignment,
    probe: P,
    /// Replaces `probe` once that has reported all its records.
    next_probe: Option<P>,
    is_probe_requested: bool,
    /// How many records were accepted for the main producer and have no delivery report yet. This
    /// includes those of earlier streams, and those that the sink has not enqueued yet.
    in_main: usize,
    /// The same number for the probe producer.
    in_probe: usize,
    /// Keeps a producer that fails at once from being replaced at once.
    backoff: Backoff,
    purged_at: Instant,
}

impl<P: Enqueue> Producers<P> {
    pub fn new(now: Instant, main: P, probe: P) -> Self {
        Producers {
            main: Main::Ready(main),
            is_retiring: false,
            successor: None,
            assignment: MemberAssignment::default(),
            probe,
            next_probe: None,
            is_probe_requested: false,
            in_main: 0,
            in_probe: 0,
            backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(10)),
            purged_at: now,
        }
    }

    /// Gives a record to a producer. If that is a pool, `member` says which of its producers takes it.
    /// A `giant_payload` is the record's own payload, if that is too large to copy.
    pub fn enqueue(
        &mut self,
        role: ProducerRole,
        member: usize,
        record: &Record<'_>,
        giant_payload: Option<&Bytes>,
        seq: Seq,
    ) -> Result<(), Code> {
        let producer = match (role, &mut self.main) {
            (ProducerRole::Probe, _) => &mut self.probe,
            (ProducerRole::Main, Main::Ready(main)) => main,
            (ProducerRole::Main, _) => return Err(Code::FATAL),
        };
        let producer = producer.member(planted_member(seq).unwrap_or(member));
        match giant_payload {
            Some(payload) => producer.enqueue_giant(record, payload, seq),
            None => producer.enqueue(record, seq),
        }
    }

    /// Counts a record that the sink has accepted for this producer.
    pub fn on_accepted(&mut self, role: ProducerRole) {
        match role {
            ProducerRole::Main => self.in_main += 1,
            ProducerRole::Probe => self.in_probe += 1,
        }
    }

    /// Counts a delivery report of this producer, whatever its outcome.
    pub fn on_report(&mut self, role: ProducerRole) {
        let records = match role {
            ProducerRole::Main => &mut self.in_main,
            ProducerRole::Probe => &mut self.in_probe,
        };
        assert!(*records > 0, "{role:?} reports a record it did not take");
        *records -= 1;
    }

    /// Returns the main producer if it takes records.
    pub fn main(&self) -> Option<&P> {
        match &self.main {
            Main::Ready(main) => Some(main),
            Main::Draining(..) | Main::Absent => None,
        }
    }

    /// Returns why the main producer has failed, also while it drains.
    pub fn main_failure(&self) -> Option<ProducerFailure> {
        match &self.main {
            Main::Ready(main) | Main::Draining(main, _) => main.failure(),
            Main::Absent => None,
        }
    }

    pub fn probe(&self) -> &P {
        &self.probe
    }

    /// Returns the producers that may hold records.
    pub fn iter(&self) -> impl Iterator<Item = &P> {
        let main = match &self.main {
            Main::Ready(main) | Main::Draining(main, _) => Some(main),
            Main::Absent => None,
        };
        main.into_iter().chain([&self.probe])
    }

    /// Returns the size of the largest record that this producer takes, in bytes.
    pub fn max_record_size(&self, role: ProducerRole) -> usize {
        match (role, self.main()) {
            (ProducerRole::Main, Some(main)) => main.max_record_size(),
            _ => self.probe.max_record_size(),
        }
    }

    pub fn assignment(&mut self) -> &mut MemberAssignment {
        &mut self.assignment
    }

    /// Ends the main producer: purges its queue, and lets it drain.
    pub fn abandon_main(&mut self) {
        self.is_retiring = false;
        self.main = match std::mem::replace(&mut self.main, Main::Absent) {
            Main::Ready(main) => {
                main.purge_queue();
                Main::Draining(main, Drain::Begun)
            }
            other => other,
        };
    }

    /// Ends a main producer that has not failed, so the next one is created without a pause.
    pub fn retire_main(&mut self) {
        self.abandon_main();
        self.is_retiring = true;
    }

    /// Retires the main producer for a pool of this size, which has already reached the brokers.
    pub fn retire_for(&mut self, successor: P, size: usize) {
        self.retire_main();
        self.successor = Some((successor, size));
    }

    pub fn take_successor(&mut self) -> Option<(P, usize)> {
        self.successor.take()
    }

    pub fn is_retiring(&self) -> bool {
        self.is_retiring
    }

    /// Returns whether an abandoned main producer has reported all its records.
    pub fn is_drained(&self) -> bool {
        matches!(self.main, Main::Draining(..)) && (self.in_main == 0 || fault!(ReplaceEarly))
    }

    /// Gives up a drained main producer, so that the next one may be created.
    pub fn take_drained(&mut self) -> Option<P> {
        if !self.is_drained() {
            return None;
        }
        match std::mem::replace(&mut self.main, Main::Absent) {
            Main::Draining(main, _) => Some(main),
            Main::Ready(_) | Main::Absent => unreachable!("it is drained"),
        }
    }

    /// Returns, once for each slow drain, how many reports the main producer still owes.
    pub fn take_slow_drain(&mut self, now: Instant) -> Option<usize> {
        let Main::Draining(_, drain) = &mut self.main else {
            return None;
        };
        match *drain {
            Drain::Begun => *drain = Drain::Since(now),
            Drain::Since(since) if now.duration_since(since) >= SLOW_DRAIN => {
                *drain = Drain::Slow;
                return Some(self.in_main);
            }
            Drain::Since(_) | Drain::Slow => {}
        }
        None
    }

    pub fn install_main(&mut self, main: P) {
        assert!(matches!(self.main, Main::Absent), "two producers at once");
        assert_eq!(self.in_main, 0, "records without a delivery report");
        self.main = Main::Ready(main);
        self.is_retiring = false;
        self.assignment = MemberAssignment::default();
    }

    /// Gives up the main producer without a drain. This is safe only for a transactional producer,
    /// whose records the brokers refuse once the next one has begun.
    pub fn take_main(&mut self) -> Option<P> {
        self.in_main = 0;
        self.is_retiring = false;
        match std::mem::replace(&mut self.main, Main::Absent) {
            Main::Ready(old) | Main::Draining(old, _) => Some(old),
            Main::Absent => None,
        }
    }

    /// Notes that a new probe producer is needed. Returns false if one was requested already.
    pub fn request_probe(&mut self) -> bool {
        !std::mem::replace(&mut self.is_probe_requested, true)
    }

    /// Ends the probe producer. `next` takes records once the present one has reported its own.
    pub fn install_probe(&mut self, next: P) {
        self.probe.purge_queue();
        self.next_probe = Some(next);
        self.is_probe_requested = false;
    }

    pub fn is_probe_ending(&self) -> bool {
        self.next_probe.is_some()
    }

    /// Changes to the next probe producer if the present one has drained, and returns the old one.
    pub fn take_replaced_probe(&mut self) -> Option<P> {
        let next = self.next_probe.take_if(|_| self.in_probe == 0)?;
        Some(std::mem::replace(&mut self.probe, next))
    }

    /// Purges the producers that are to end. Returns false if it is not time for that yet.
    pub fn purge_again_if_due(&mut self, now: Instant) -> bool {
        if now.duration_since(self.purged_at) < PURGE_INTERVAL {
            return false;
        }
        self.purged_at = now;
        if let Main::Draining(main, _) = &self.main {
            main.purge_queue();
        }
        if self.is_probe_ending() {
            self.probe.purge_queue();
        }
        true
    }

    /// Drops all records that are not on the wire yet, because another publisher may have taken over
    /// the slot. They would arrive behind that publisher's records.
    pub fn withdraw(&mut self) {
        match &self.main {
            Main::Draining(main, _) => main.purge_queue(),
            // Without a new producer, later records could overtake those that are returned.
            Main::Ready(_) if self.in_main > 0 => self.abandon_main(),
            Main::Ready(_) | Main::Absent => {}
        }
        if self.in_probe > 0 {
            self.probe.purge_queue();
        }
    }

    /// Returns the longest pause before the next producer is created, and doubles it for the one after.
    pub fn next_backoff(&mut self) -> Duration {
        if self.is_retiring {
            return Duration::ZERO;
        }
        self.backoff.longest()
    }

    pub fn reset_backoff(&mut self) {
        self.backoff.reset();
    }
}

/// A planted fault, which the simulator must find: a partition's records use different members.
#[inline]
fn planted_member(seq: Seq) -> Option<usize> {
    fault!(AnyProducer).then_some(seq.0 as usize)
}
