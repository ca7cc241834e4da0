//! One read of ranges in any number of topics.
//!
//! The topics are read side by side, in one assignment. But the client names no topic when a partition is denied, or ends early
//! behind an open transaction. So if the read cannot finish, each topic that is left is read alone, which shows the cause.
//! If one of them then uses up the patience, the others get it once more, together.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{anyhow, ensure};
use rdkafka::error::KafkaResult;

use super::{
    Next, Read, Scan,
    reader::{Polled, TopicReader},
};
use crate::kafka::{
    reader::Record,
    topics::{Ranges, TOPICS_AT_ONCE},
};

/// Brokers that send none of the records that they have for so long are given up.
const PATIENCE: Duration = Duration::from_secs(60);

/// A partition ends early behind another producer's open transaction, which is waited for this long.
const OPEN_TRANSACTION: Duration = Duration::from_secs(5);

const POLL_TIMEOUT: Duration = Duration::from_millis(50);

struct Topic<'a> {
    name: &'a str,
    /// What is not read yet.
    left: Ranges,
    has_gaps: bool,
    failure: Option<anyhow::Error>,
}

impl Topic<'_> {
    fn end(&mut self, partition: i32, reader: &TopicReader) -> KafkaResult<()> {
        self.left.remove(&partition);
        reader.pause(self.name, partition)
    }
}

/// How an assignment has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Complete,
    /// The deadline has passed, or the caller wants no more records.
    Stopped,
    Denied,
    /// No record has arrived for a while. A topic that was read alone waits for an open transaction.
    Stalled,
    Silent,
}

pub(super) struct Reading<'a, F> {
    scan: &'a mut Scan,
    topics: Vec<Topic<'a>>,
    deadline: Option<Instant>,
    on_record: F,
    /// The topics that are read alone share this clock, so their waits do not add up.
    moved_at: Instant,
    /// The client will not repeat a denial, so it must not read that topic again.
    was_denied: bool,
}

impl<'a, F> Reading<'a, F>
where
    F: FnMut(usize, &Record<'_>) -> Next,
{
    pub fn new(
        scan: &'a mut Scan,
        topics: &[(&'a str, Ranges)],
        deadline: Option<Instant>,
        on_record: F,
    ) -> Self {
        let topic = |(name, ranges): &(&'a str, Ranges)| {
            let mut left = ranges.clone();
            left.retain(|_, range| !range.is_empty());
            Topic {
                name,
                left,
                has_gaps: false,
                failure: None,
            }
        };
        Reading {
            scan,
            topics: topics.iter().map(topic).collect(),
            deadline,
            on_record,
            moved_at: Instant::now(),
            was_denied: false,
        }
    }

    pub fn run(mut self) -> anyhow::Result<Vec<anyhow::Result<Read>>> {
        for some in self.unfinished(0..self.topics.len()).chunks(TOPICS_AT_ONCE) {
            let ending = self.read_some(some);
            self.renew_after_denial();
            if ending? == Ending::Stopped {
                break;
            }
        }
        let result = |topic: Topic<'_>| match topic.failure {
            Some(error) => Err(error),
            None => Ok(Read {
                is_complete: topic.left.is_empty(),
                has_gaps: topic.has_gaps,
            }),
        };
        Ok(self.topics.into_iter().map(result).collect())
    }

    fn unfinished(&self, indexes: impl Iterator<Item = usize>) -> Vec<usize> {
        let unfinished = indexes.filter(|index| !self.topics[*index].left.is_empty());
        unfinished.collect()
    }

    fn renew_after_denial(&mut self) {
        if std::mem::take(&mut self.was_denied) {
            self.scan.reader.disconnect();
        }
    }

    fn read_some(&mut self, indexes: &[usize]) -> anyhow::Result<Ending> {
        self.moved_at = Instant::now();
        if indexes.len() > 1 {
            if self.read_assigned(indexes, OPEN_TRANSACTION)? == Ending::Stopped {
                return Ok(Ending::Stopped);
            }
            self.renew_after_denial();
        }
        let mut has_renewed_patience = false;
        for (at, &index) in indexes.iter().enumerate() {
            if self.topics[index].left.is_empty() {
                continue;
            }
            let name = self.topics[index].name;
            let ending = self.read_assigned(&[index], OPEN_TRANSACTION)?;
            self.topics[index].failure = match ending {
                Ending::Stopped => return Ok(Ending::Stopped),
                Ending::Complete | Ending::Stalled => None,
                Ending::Denied => Some(self.scan.denial(&[name])),
                Ending::Silent => Some(anyhow!(
                    "Kafka sent no records of topic {name} for {} s: `walpost check` tells whether the brokers can be used",
                    PATIENCE.as_secs()
                )),
            };
            if ending == Ending::Silent && !std::mem::replace(&mut has_renewed_patience, true) {
                let others = self.unfinished(indexes[at + 1..].iter().copied());
                self.moved_at = Instant::now();
                if !others.is_empty()
                    && self.read_assigned(&others, Duration::MAX)? == Ending::Stopped
                {
                    return Ok(Ending::Stopped);
                }
                self.renew_after_denial();
            }
        }
        Ok(Ending::Complete)
    }

    /// `stalled_after` is the silence at which the read may end as [`Ending::Stalled`].
    fn read_assigned(
        &mut self,
        indexes: &[usize],
        stalled_after: Duration,
    ) -> anyhow::Result<Ending> {
        let began = Instant::now();
        let left = self.deadline.map(|it| it.saturating_duration_since(began));
        if left == Some(Duration::ZERO) {
            return Ok(Ending::Stopped);
        }
        let starts = indexes.iter().flat_map(|index| {
            let topic = &self.topics[*index];
            let ranges = topic.left.iter();
            ranges.map(|(partition, range)| (topic.name, *partition, range.start))
        });
        let timeout = self.scan.timeout.min(left.unwrap_or(Duration::MAX));
        self.scan.reader.assign(starts, timeout)?;
        // The time for connecting does not count as waiting for records.
        self.moved_at += began.elapsed();
        let ending = self.poll_assigned(indexes, stalled_after);
        self.scan.reader.unassign()?;
        ending
    }

    fn poll_assigned(
        &mut self,
        indexes: &[usize],
        stalled_after: Duration,
    ) -> anyhow::Result<Ending> {
        let (reader, topics) = (&self.scan.reader, &mut self.topics);
        let by_name: BTreeMap<_, _> = indexes.iter().map(|it| (topics[*it].name, *it)).collect();
        let mut unread: usize = indexes.iter().map(|it| topics[*it].left.len()).sum();
        let (mut denials, mut ended) = (0, BTreeSet::new());
        // The positions of many partitions are slow to get, so all ends that have arrived share one look at them.
        let mut has_new_end = false;
        while unread > denials {
            let now = Instant::now();
            ensure!(!self.scan.stop.is_cancelled(), "interrupted");
            if self.deadline.is_some_and(|deadline| now >= deadline) {
                return Ok(Ending::Stopped);
            }
            let silence = now.saturating_duration_since(self.moved_at);
            if silence >= stalled_after && !has_new_end {
                match indexes {
                    [only] if topics[*only].left.keys().any(|it| !ended.contains(it)) => {}
                    _ => return Ok(Ending::Stalled),
                }
            }
            if silence >= PATIENCE {
                return Ok(Ending::Silent);
            }
            let timeout = if has_new_end {
                Duration::ZERO
            } else {
                POLL_TIMEOUT
            };
            let record = match reader.poll(timeout) {
                Polled::Record(record) => record,
                Polled::Denied => {
                    self.was_denied = true;
                    denials += if indexes.len() == 1 { unread } else { 1 };
                    continue;
                }
                Polled::End(partition) => {
                    ended.insert(partition);
                    has_new_end = true;
                    continue;
                }
                Polled::Nothing => {
                    if std::mem::take(&mut has_new_end) {
                        unread -= pass_markers(reader, &by_name, topics)?;
                    }
                    continue;
                }
            };
            let (partition, offset) = (record.partition(), record.offset());
            let Some(&index) = by_name.get(record.topic()) else {
                continue;
            };
            let topic = &mut topics[index];
            let Some(range) = topic.left.get_mut(&partition) else {
                continue;
            };
            self.moved_at = now;
            topic.has_gaps |= offset > range.start;
            let next = if range.contains(&offset) {
                (self.on_record)(index, &record)
            } else {
                Next::Record
            };
            range.start = range.start.max(offset + 1);
            match next {
                Next::Nothing => return Ok(Ending::Stopped),
                Next::Record if !range.is_empty() => {}
                Next::Record | Next::OtherPartitions => {
                    topic.end(partition, reader)?;
                    unread -= 1;
                }
            }
        }
        Ok(if unread == 0 {
            Ending::Complete
        } else {
            Ending::Denied
        })
    }
}

/// Ends the partitions whose last offsets have no record, as a transaction's marker has none. Returns their number.
fn pass_markers(
    reader: &TopicReader,
    by_name: &BTreeMap<&str, usize>,
    topics: &mut [Topic<'_>],
) -> KafkaResult<usize> {
    let mut count = 0;
    for ((name, partition), position) in reader.positions()? {
        if let Some(index) = by_name.get(name.as_str())
            && let Some(range) = topics[*index].left.get(&partition)
            && position >= range.end
        {
            topics[*index].end(partition, reader)?;
            count += 1;
        }
    }
    Ok(count)
}
