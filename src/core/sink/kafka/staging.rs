//! A record is *staged* if the sink has accepted it, but has not given it to the producer yet. Staged
//! records wait in a queue for each partition, for one of two reasons. Without either, a record skips
//! this module.
//!
//! - **The stream has a backlog.** librdkafka sends a record at once, in a request for its partition
//!   alone, and each request costs every replica work. So late records are collected, and are
//!   *released* to the producer together, one partition after the other. That is a *burst*.
//! - **The partition has not acknowledged a record of this producer yet.** Until then Kafka would not
//!   keep the order of two batches, so only the first record is in flight, and the others wait here.
//!
//! A topic is known here by its *lane*, its queue in the dispatcher.
//!
//! # Invariants
//!
//! - No record overtakes a staged one of its partition.
//! - A staged record counts as one in the main producer's queue. When that queue is purged, the
//!   staged records are dropped too, and each gets a delivery report that says so.
//!
//! # Example
//!
//! The stream is 10 s behind. Its records are staged for 250 ms, and then leave together. With the
//! last transaction the stream catches up, so the rest leaves at once.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::{Buf as _, BufMut as _, BytesMut};

use super::{DeliveryOutcome, DeliveryReport, ProducerRole, error_code::Code};
use crate::core::{
    ledger::Seq,
    record::{headers::Headers, mapper::Record},
    sink::LaneId,
};

/// From this lag on, the stream has a backlog.
const BACKLOG_FROM: Duration = Duration::from_millis(100);

/// A burst is collected for at most this fraction of the lag, so it delays late events little.
const LAG_DIVISOR: u32 = 2;

/// A burst ends at the first of these limits. The last two are less than half of the default limits
/// of rows in flight, so that the next burst is read while the brokers write this one.
const MAX_WAIT: Duration = Duration::from_millis(250);
const MAX_RECORDS: usize = 7_000;
const MAX_BYTES: usize = 4 << 20;

/// Stands for the length of a null key, payload or header.
const NULL: u32 = u32::MAX;

/// What was staged since the last release.
struct Burst {
    since: Instant,
    records: usize,
    bytes: usize,
}

#[derive(Default)]
pub struct Staging {
    /// The queue of each partition, by lane and partition. An empty queue is removed.
    queues: BTreeMap<(LaneId, usize), Queue>,
    /// How long a burst may be collected. This is zero unless the stream has a backlog.
    max_wait: Duration,
    burst: Option<Burst>,
    /// A row waits for staged records, so the burst cannot fill.
    is_urgent: bool,
    /// Reports of records that never reached the producer.
    dropped: Vec<DeliveryReport>,
    /// Holds the headers of the record that is being released, so that none needs an allocation.
    headers: Headers,
}

/// Returns whether a stream with this lag has a backlog.
pub fn is_backlog(lag: Duration) -> bool {
    lag >= BACKLOG_FROM
}

impl Staging {
    /// Notes how long ago the rows that come next were committed.
    pub fn set_lag(&mut self, lag: Duration) {
        self.max_wait = if is_backlog(lag) {
            MAX_WAIT.min(lag / LAG_DIVISOR)
        } else {
            Duration::ZERO
        };
    }

    /// Returns whether new records are collected for a burst.
    #[inline]
    pub fn is_collecting(&self) -> bool {
        !self.max_wait.is_zero()
    }

    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns whether records of this partition are staged.
    #[inline]
    pub fn has(&self, lane: LaneId, partition: usize) -> bool {
        self.queues.contains_key(&(lane, partition))
    }

    /// Makes the burst due at once, if it has records of this lane.
    pub fn hurry(&mut self, lane: LaneId) {
        let mut of_lane = self.queues.range((lane, 0)..=(lane, usize::MAX));
        self.is_urgent |= of_lane.next().is_some();
    }

    /// Copies a record into the queue of its partition.
    pub fn push(
        &mut self,
        now: Instant,
        lane: LaneId,
        partition: usize,
        record: &Record<'_>,
        seq: Seq,
    ) {
        let queue = self.queues.entry((lane, partition)).or_default();
        let before = queue.0.len();
        queue.push(record, seq);
        let burst = self.burst.get_or_insert(Burst {
            since: now,
            records: 0,
            bytes: 0,
        });
        burst.records += 1;
        burst.bytes += queue.0.len() - before;
    }

    fn is_due(&self, now: Instant) -> bool {
        self.is_urgent
            || self.burst.as_ref().is_none_or(|burst| {
                now.duration_since(burst.since) >= self.max_wait
                    || burst.records >= MAX_RECORDS
                    || burst.bytes >= MAX_BYTES
            })
    }

    /// If the burst is due, gives the records of each partition to `enqueue`, which must fill in the
    /// topic's name. `enqueue` returns whether it took the record. If not, the rest of that partition
    /// stays staged. An error fails its record, and purges all others.
    pub fn release(
        &mut self,
        now: Instant,
        mut enqueue: impl FnMut(LaneId, usize, Record<'_>, Seq) -> Result<bool, Code>,
    ) {
        if !self.is_due(now) {
            return;
        }
        self.burst = None;
        self.is_urgent = false;
        let mut has_failed = false;
        self.queues.retain(|&(lane, partition), queue| {
            while !has_failed && !queue.0.is_empty() {
                let (seq, record, length) = queue.front(partition, &mut self.headers);
                match enqueue(lane, partition, record, seq) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(code) => {
                        self.dropped.push(failure(seq, partition, code));
                        has_failed = true;
                    }
                }
                queue.0.advance(length);
            }
            !queue.0.is_empty()
        });
        if has_failed {
            self.purge();
        }
    }

    /// Drops all records. Each is reported as purged.
    pub fn purge(&mut self) {
        self.burst = None;
        for ((_, partition), mut queue) in std::mem::take(&mut self.queues) {
            while !queue.0.is_empty() {
                let (seq, _, length) = queue.front(partition, &mut self.headers);
                self.dropped.push(failure(seq, partition, Code::PurgeQueue));
                queue.0.advance(length);
            }
        }
    }

    /// Returns the reports of the records that have failed or were purged here.
    pub fn take_dropped(&mut self) -> Vec<DeliveryReport> {
        std::mem::take(&mut self.dropped)
    }
}

/// Returns the delivery report of a record that never reached the producer.
fn failure(seq: Seq, partition: usize, code: Code) -> DeliveryReport {
    DeliveryReport {
        source: ProducerRole::Main,
        seq,
        partition: partition as i32,
        offset: -1,
        outcome: DeliveryOutcome::Failed(code),
        waited: Duration::ZERO,
    }
}

/// The records of one partition, one after the other in one buffer.
#[derive(Default)]
struct Queue(BytesMut);

impl Queue {
    fn push(&mut self, record: &Record<'_>, seq: Seq) {
        self.0.put_u64_ne(seq.0);
        self.0.put_i64_ne(record.timestamp);
        self.0.put_u32_ne(record.headers.len() as u32);
        self.push_part(record.key);
        self.push_part(record.payload);
        for (name, value) in record.headers.iter() {
            self.push_part(Some(name));
            self.push_part(value);
        }
    }

    /// Appends a length and its bytes. The length fits, because a producer takes no record above 1 GB.
    fn push_part(&mut self, part: Option<&[u8]>) {
        self.0
            .put_u32_ne(part.map_or(NULL, |bytes| bytes.len() as u32));
        self.0.extend_from_slice(part.unwrap_or_default());
    }

    /// Returns the first record, and its length in the buffer.
    fn front<'a>(&'a self, partition: usize, headers: &'a mut Headers) -> (Seq, Record<'a>, usize) {
        let mut rest = &self.0[..];
        let seq = Seq(rest.get_u64_ne());
        let timestamp = rest.get_i64_ne();
        let header_count = rest.get_u32_ne();
        let mut part = || {
            let length = Some(rest.get_u32_ne()).filter(|length| *length != NULL)?;
            rest.split_off(..length as usize)
        };
        let key = part();
        let payload = part();
        headers.clear();
        for _ in 0..header_count {
            let name = part().unwrap_or_default();
            match part() {
                Some(value) => headers.push_with(
                    |to| to.extend_from_slice(name),
                    |to| to.extend_from_slice(value),
                ),
                // The name of a null header was a `str`.
                None => headers.push_entry(&String::from_utf8_lossy(name), None),
            }
        }
        let record = Record {
            topic: "",
            key,
            headers,
            timestamp,
            partition: Some(partition as i32),
            payload,
        };
        (seq, record, self.0.len() - rest.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LANE: LaneId = LaneId::new(0);

    fn push(staging: &mut Staging, now: Instant, partition: usize, seq: u64, payload: &[u8]) {
        let record = Record {
            topic: "t",
            key: None,
            headers: &mut Headers::default(),
            timestamp: 1,
            partition: None,
            payload: Some(payload),
        };
        staging.push(now, LANE, partition, &record, Seq(seq));
    }

    fn released(staging: &mut Staging, now: Instant) -> Vec<u64> {
        let mut seqs = Vec::new();
        staging.release(now, |_, _, _, seq| {
            seqs.push(seq.0);
            Ok(true)
        });
        seqs
    }

    #[test]
    fn a_record_leaves_as_it_came() {
        let (mut staging, now) = (Staging::default(), Instant::now());
        let parts: [Option<&[u8]>; 3] = [None, Some(b""), Some(b"\xff\0")];
        let mut headers = Headers::default();
        for value in parts {
            headers.push_entry("ü", value);
        }
        for (n, key) in parts.into_iter().enumerate() {
            let record = Record {
                topic: "t",
                key,
                headers: &mut headers,
                timestamp: -5,
                partition: None,
                payload: parts[2 - n],
            };
            staging.push(now, LANE, 4, &record, Seq(n as u64));
        }
        let mut n = 0;
        staging.release(now, |_, _, record, seq| {
            assert_eq!((record.key, record.payload), (parts[n], parts[2 - n]));
            assert_eq!((record.timestamp, record.partition), (-5, Some(4)));
            assert!(seq.0 == n as u64 && record.headers.iter().eq(headers.iter()));
            n += 1;
            Ok(true)
        });
        assert!(n == 3 && !staging.has(LANE, 4));
    }

    #[test]
    fn a_burst_leaves_by_partitions_after_a_part_of_the_lag() {
        let (mut staging, now) = (Staging::default(), Instant::now());
        for (lag, wait) in [
            (BACKLOG_FROM, BACKLOG_FROM / LAG_DIVISOR),
            (Duration::MAX, MAX_WAIT),
        ] {
            staging.set_lag(lag);
            for seq in 0..4 {
                push(&mut staging, now, seq as usize % 2, seq, b"");
            }
            assert!(released(&mut staging, now + wait / 2).is_empty());
            assert_eq!(released(&mut staging, now + wait), [0, 2, 1, 3]);
        }
    }

    #[test]
    fn a_burst_ends_early_if_it_is_full_or_cannot_fill() {
        let now = Instant::now();
        let ends: [fn(&mut Staging, Instant); 4] = [
            |staging, now| (1..MAX_RECORDS).for_each(|n| push(staging, now, n, 1, b"")),
            |staging, now| push(staging, now, 0, 1, &vec![0; MAX_BYTES]),
            |staging, _| staging.set_lag(Duration::ZERO),
            |staging, _| staging.hurry(LANE),
        ];
        for end in ends {
            let mut staging = Staging::default();
            staging.set_lag(Duration::MAX);
            push(&mut staging, now, 0, 0, b"");
            staging.hurry(LaneId::new(1));
            assert!(released(&mut staging, now).is_empty());
            end(&mut staging, now);
            assert_eq!(released(&mut staging, now).first(), Some(&0));
        }
    }
}
