//! What one topic remembers about its *probes*: the records that are sent alone, through the probe
//! producer, to show whether a broker refuses them.
//!
//! A refused probe leaves a *symptom*, such as its size. Records with that symptom are probed before
//! they can fail in a batch. A run of bad events then costs a round trip each, and not a new main
//! producer each.
//!
//! All rows of a topic wait while its probe is in flight. So a dead letter does not wait for a
//! partition that has no leader or whose broker is away. It is *deferred*: it returns to its table.

use std::time::{Duration, Instant};

use super::{error_code::Code, topic_settings::Limit};
use crate::core::{
    ledger::Seq,
    record::mapper::Record,
    sink::{Class, DEFERRED_FOR, Fault},
};

/// How long a refused record makes similar ones suspect.
const SUSPECT_FOR: Duration = Duration::from_secs(60);

/// How long a dead letter waits for its partition. An operator waits longer for a replay's result.
const DEFER_AFTER: Duration = Duration::from_secs(3);

/// A record in the probe producer.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// The size of key and payload, in bytes.
    size: usize,
    /// The size with the headers.
    record_size: usize,
    has_key: bool,
    /// Since when a dead letter has waited for its partition. A row from the stream has `None`.
    waits_since: Option<Instant>,
    is_overdue: bool,
}

impl Probe {
    /// Returns an upper bound of its batch's size, which framing and compression can increase.
    fn batch_size(self) -> usize {
        self.record_size + self.record_size / 100 + 256
    }

    /// Returns the fault of this probe after a broker has refused it. `limit` is its topic's.
    pub fn fault(self, code: Code, limit: &Limit) -> Fault {
        // A limit that the record fits was lowered since it was read, so the text does not name it.
        let is_exceeded = limit.is_below(self.batch_size());
        let named_limit = if is_exceeded { limit.known() } else { None };
        Fault::event(code.name(), code.explain(named_limit))
    }
}

/// What makes a record suspect.
#[derive(Clone, Copy, Debug)]
enum Symptom {
    /// Key and payload have at least this many bytes.
    Size(usize),
    NoKey,
}

#[derive(Debug, Default)]
pub struct Probing {
    in_flight: Option<Probe>,
    /// The symptom of the last refusal, and when it expires.
    symptom: Option<(Symptom, Instant)>,
    /// Partitions that did not acknowledge a dead letter, and when that was deferred.
    unavailable: Vec<(i32, Instant)>,
    /// The newest record of a batch that was refused for its size.
    oversized: Option<Seq>,
    /// A broker has refused a record without a key as invalid.
    has_refused_keyless: bool,
}

impl Probing {
    /// Returns whether a probe is in flight.
    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    pub fn begin(&mut self, now: Instant, record: &Record<'_>, is_redelivery: bool) {
        self.in_flight = Some(Probe {
            size: record.key_and_payload_size(),
            record_size: record.size(),
            has_key: record.key.is_some(),
            waits_since: is_redelivery.then_some(now),
            is_overdue: false,
        });
    }

    /// Ends the probe. A delivered dead letter that had the symptom shows that the cause is repaired.
    pub fn finish(&mut self, is_delivered: bool) -> Option<Probe> {
        let probe = self.in_flight.take()?;
        if is_delivered && probe.waits_since.is_some() {
            self.symptom.take_if(|(symptom, _)| match symptom {
                Symptom::Size(least) => probe.size >= *least,
                Symptom::NoKey => !probe.has_key,
            });
        }
        Some(probe)
    }

    /// Returns whether the record resembles one that was refused recently.
    #[inline]
    pub fn resembles_refused(&self, now: Instant, record: &Record<'_>) -> bool {
        match self.symptom(now) {
            Some(Symptom::Size(least)) => record.key_and_payload_size() >= least,
            Some(Symptom::NoKey) => record.key.is_none(),
            None => false,
        }
    }

    #[inline]
    fn symptom(&self, now: Instant) -> Option<Symptom> {
        let (symptom, expires_at) = self.symptom?;
        (now < expires_at).then_some(symptom)
    }

    /// Notes that a broker has refused the probe for a fault of its own.
    pub fn on_refused(&mut self, now: Instant, probe: Probe, code: Code) {
        debug_assert_eq!(code.class(), Class::Event);
        self.note_symptom(now, probe, code);
        self.has_refused_keyless |= code == Code::InvalidRecord && !probe.has_key;
        if code.is_size() {
            // This record explains why its batch was too large.
            self.forget_oversized();
        }
    }

    pub fn has_refused_keyless(&self) -> bool {
        self.has_refused_keyless
    }

    pub fn forget_refused_keyless(&mut self) {
        self.has_refused_keyless = false;
    }

    /// Notes a record whose batch was refused for its size.
    pub fn on_oversized_batch(&mut self, seq: Seq) {
        self.oversized = self.oversized.max(Some(seq));
    }

    /// Returns whether this acknowledged probe is the last record of an oversized batch, and none of
    /// the others was too large.
    pub fn clears_oversized_batch(&mut self, seq: Seq) -> bool {
        self.oversized.take_if(|last| *last <= seq).is_some()
    }

    pub fn forget_oversized(&mut self) {
        self.oversized = None;
    }

    /// Makes records like the refused one suspect.
    fn note_symptom(&mut self, now: Instant, probe: Probe, code: Code) {
        let symptom = match self.symptom(now) {
            Some(Symptom::Size(least)) if code.is_size() => Symptom::Size(least.min(probe.size)),
            _ if code.is_size() => Symptom::Size(probe.size),
            // After an invalid timestamp, the topic's records get the time of sending.
            _ if code == Code::InvalidTimestamp || probe.has_key => return,
            _ => Symptom::NoKey,
        };
        self.symptom = Some((symptom, now + SUSPECT_FOR));
    }

    /// Returns whether a dead letter has waited too long, so that the probe producer is to be
    /// purged. Time does not count while the whole cluster `is_down`.
    pub fn expire(&mut self, now: Instant, is_down: bool) -> bool {
        let Some(Probe {
            waits_since: Some(since),
            is_overdue,
            ..
        }) = &mut self.in_flight
        else {
            return false;
        };
        if is_down {
            *since = now;
        }
        *is_overdue |= now.duration_since(*since) >= DEFER_AFTER;
        *is_overdue
    }

    /// Returns whether a purged record is deferred. Its partition is then unavailable for a while.
    pub fn on_purged(&mut self, now: Instant, probe: Probe, partition: i32) -> bool {
        if probe.is_overdue {
            self.mark_available(partition);
            self.unavailable.push((partition, now));
        }
        probe.is_overdue
    }

    /// Lets dead letters for this partition be probed again.
    #[inline]
    pub fn mark_available(&mut self, partition: i32) {
        self.unavailable.retain(|(known, _)| *known != partition);
    }

    /// Returns whether a dead letter for this partition is deferred without a probe.
    pub fn is_unavailable(&self, now: Instant, partition: usize) -> bool {
        self.unavailable.iter().any(|(known, since)| {
            usize::try_from(*known) == Ok(partition) && now.duration_since(*since) < DEFERRED_FOR
        })
    }

    /// Forgets what concerns the last stream's rows and dead letters, which have left the ledger.
    pub fn on_new_stream(&mut self) {
        self.forget_oversized();
        if let Some(probe) = &mut self.in_flight {
            probe.waits_since = None;
        }
    }
}

/// Returns the fault of a deferred dead letter.
pub fn deferral() -> Fault {
    let text = format!(
        "its partition accepts no record for {} s: it has no leader, or its broker cannot be reached",
        DEFER_AFTER.as_secs()
    );
    Fault::transient("partition_unavailable", text)
}
