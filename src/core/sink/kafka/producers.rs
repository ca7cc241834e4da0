//! The two producers, and when each is replaced.
//!
//! A producer is replaced only after it has reported every record that it took. Otherwise one of
//! its records could land behind newer ones. The main producer has three states:
//!
//! | | it fails, or must end | it has reported all records | the next one is made |
//! |---|---|---|---|
//! | `Ready` | `Draining` | `Ready` | a bug |
//! | `Draining` | `Draining` | `Absent` | a bug |
//! | `Absent` | `Absent` | `Absent` | `Ready` |
//!
//! Draining is the one wait that all topics share. Queued records are purged at once, but a request
//! on the wire is reported only when it is answered or its connection ends.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{error_code::Code, pool::Turns};
use crate::{
    base::backoff::Backoff,
    core::{ledger::Seq, record::mapper::Record},
    fault,
};

/// How often a producer that is to end is purged. A request whose connection breaks goes back into
/// the queue.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the main producer may drain before that counts as trouble.
const SLOW_DRAIN: Duration = Duration::from_secs(30);

/// What the sink needs of a producer. No method waits.
pub trait Enqueue {
    /// Queues a copy of the record. Its delivery report carries `seq`.
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code>;

    /// Queues the record without copying `value`, which is its giant payload.
    fn enqueue_giant(&mut self, record: &Record<'_>, _value: &Bytes, seq: Seq) -> Result<(), Code> {
        self.enqueue(record, seq)
    }

    /// Returns the member of a pool that has this number. Any other producer is its only member.
    fn member(&mut self, _number: usize) -> &mut impl Enqueue
    where
        Self: Sized,
    {
        self
    }

    /// Returns whether that member has a connection to the broker at this address, if that is known.
    fn is_connected(&self, _member: usize, _address: &str) -> Option<bool> {
        None
    }

    /// Drops what was not sent yet. Each such record is reported as purged.
    fn purge_queue(&self);

    /// Returns the size of the largest message that the producer takes, in bytes.
    fn largest(&self) -> usize;

    /// Returns why the producer cannot go on, if it cannot.
    fn fatal(&self) -> Option<ProducerFailure> {
        None
    }

    /// Names a code. The client library also has names for [`Code::Other`].
    fn code_name(code: Code) -> String {
        code.name()
    }
}

/// One of the two producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerRole {
    /// Sends batches, and ends at its first failure.
    Main,
    /// Sends one record of a topic at a time, and survives its refusal.
    Probe,
}

/// What became of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// The brokers have it, as `acks=all` means it.
    Delivered,
    /// It was refused or purged, or its fate is unknown.
    Failed(Code),
}

/// A success of the client library that does not settle the row.
pub const UNCONFIRMED: DeliveryOutcome = DeliveryOutcome::Failed(Code::Unconfirmed);

/// A delivery report.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryReport {
    pub source: ProducerRole,
    pub seq: Seq,
    /// Where the record went, or was to go; -1 if that is unknown.
    pub partition: i32,
    /// Negative if no broker gave one.
    pub offset: i64,
    pub outcome: DeliveryOutcome,
    /// The time from its enqueuing to this report.
    pub waited: Duration,
}

/// Why a producer failed.
#[derive(Clone, Debug)]
pub struct ProducerFailure {
    /// A record was refused, which is no trouble of the cluster.
    pub by_record: bool,
    /// A newer producer has its transactional id, or its transaction has timed out.
    pub is_fenced: bool,
    pub reason: String,
}

/// An error of the client library that concerns no record.
#[derive(Clone, Debug)]
pub enum ClientReport {
    /// This producer reported an error, which may be fatal.
    Error(ProducerRole),
    /// No broker can be reached.
    Down(String),
    /// A broker refuses the login.
    Refused(String),
    /// The broker at this address reads no request for so long, because a quota is used up.
    Throttled { broker: String, pause: Duration },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    /// No tick has seen it yet.
    Begun,
    Since(Instant),
    /// It was reported as slow.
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
    /// The proved pool for which it was retired, with its size.
    successor: Option<(P, usize)>,
    turns: Turns,
    probe: P,
    /// Replaces `probe` once that has reported all its records.
    next_probe: Option<P>,
    is_probe_requested: bool,
    /// Records without a report, those of earlier streams and staged ones included.
    in_main: usize,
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
            turns: Turns::default(),
            probe,
            next_probe: None,
            is_probe_requested: false,
            in_main: 0,
            in_probe: 0,
            backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(10)),
            purged_at: now,
        }
    }

    /// Returns the main producer if it takes records.
    pub fn main(&self) -> Option<&P> {
        match &self.main {
            Main::Ready(main) => Some(main),
            Main::Draining(..) | Main::Absent => None,
        }
    }

    /// Returns why the main producer has failed, also while it drains.
    pub fn main_fatal(&self) -> Option<ProducerFailure> {
        match &self.main {
            Main::Ready(main) | Main::Draining(main, _) => main.fatal(),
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

    pub fn largest(&self, source: ProducerRole) -> usize {
        let main = self.main().filter(|_| source == ProducerRole::Main);
        main.unwrap_or(&self.probe).largest()
    }

    /// Returns how the main producer's pool shares out the partitions.
    pub fn turns(&mut self) -> &mut Turns {
        &mut self.turns
    }

    /// `member`: which one of the producer's pool takes the record.
    pub fn enqueue(
        &mut self,
        source: ProducerRole,
        member: usize,
        record: &Record<'_>,
        giant_payload: Option<&Bytes>,
        seq: Seq,
    ) -> Result<(), Code> {
        let producer = match (source, &mut self.main) {
            (ProducerRole::Probe, _) => &mut self.probe,
            (ProducerRole::Main, Main::Ready(main)) => main,
            (ProducerRole::Main, _) => return Err(Code::FATAL),
        };
        let producer = producer.member(if fault!(AnyProducer) {
            seq.0 as usize
        } else {
            member
        });
        match giant_payload {
            Some(payload) => producer.enqueue_giant(record, payload, seq),
            None => producer.enqueue(record, seq),
        }
    }

    /// Counts a record that was enqueued or staged.
    pub fn on_accepted(&mut self, source: ProducerRole) {
        match source {
            ProducerRole::Main => self.in_main += 1,
            ProducerRole::Probe => self.in_probe += 1,
        }
    }

    pub fn on_report(&mut self, source: ProducerRole) {
        let records = match source {
            ProducerRole::Main => &mut self.in_main,
            ProducerRole::Probe => &mut self.in_probe,
        };
        assert!(*records > 0, "{source:?} reports a record it did not take");
        *records -= 1;
    }

    /// Ends the main producer: purges its queue and awaits its last reports.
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

    /// The same for a producer that has not failed. The next one is made without a pause.
    pub fn retire_main(&mut self) {
        self.abandon_main();
        self.is_retiring = true;
    }

    /// Retires the main producer for a proved pool of this size, which waits until it is drained.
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

    /// Gives up a drained main producer, so that the next one may be made.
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
        self.turns = Turns::default();
    }

    /// Gives up the main producer without awaiting its reports. Only if the next one fences it.
    pub fn take_main(&mut self) -> Option<P> {
        (self.in_main, self.is_retiring) = (0, false);
        match std::mem::replace(&mut self.main, Main::Absent) {
            Main::Ready(old) | Main::Draining(old, _) => Some(old),
            Main::Absent => None,
        }
    }

    /// Returns whether a probe producer is to be made: once, however often the present one fails.
    pub fn request_probe(&mut self) -> bool {
        !std::mem::replace(&mut self.is_probe_requested, true)
    }

    /// Ends the probe producer. `next` takes records once the present one has reported its own.
    pub fn install_probe(&mut self, next: P) {
        self.probe.purge_queue();
        (self.next_probe, self.is_probe_requested) = (Some(next), false);
    }

    pub fn is_probe_ending(&self) -> bool {
        self.next_probe.is_some()
    }

    pub fn take_replaced_probe(&mut self) -> Option<P> {
        let next = self.next_probe.take_if(|_| self.in_probe == 0)?;
        Some(std::mem::replace(&mut self.probe, next))
    }

    /// Purges the producers that are to end, and returns false if it is not time for that yet.
    pub fn purge_again(&mut self, now: Instant) -> bool {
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

    /// Purges the producers that hold records.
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

    /// Returns the longest pause before the next producer is made, and doubles it for the one after.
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
