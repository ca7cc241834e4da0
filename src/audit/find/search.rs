//! Searches topics for the record of one event, where it is most likely first. Its calls block.

use std::{collections::BTreeMap, time::Instant};

use crate::{
    audit::identity::{CLOCKS_DIFFER, shown, unquoted},
    consume::{
        attribute::Attribute,
        topic_scan::{Next, Ranges, Record, Scan},
    },
    core::record::mapping::{WAL_POSITION, WALPOST_REPLAY},
};

/// A search from the ends of the partitions begins with so many records of each, and then takes four times as many.
const FIRST_STEP: i64 = 4096;

/// What tells the record.
pub struct Wanted {
    pub spellings: Vec<String>,
    /// Where a record may have its id.
    pub attributes: Vec<Attribute>,
}

impl Wanted {
    fn id_of(&self, record: &Record<'_>) -> Option<&String> {
        self.attributes.iter().find_map(|attribute| {
            let spelling = |id: &[u8]| self.spellings.iter().find(|one| one.as_bytes() == id);
            match record.header(attribute.name()) {
                Some(id) => spelling(unquoted(id)),
                None => spelling(attribute.in_payload(record.value()?)?.as_bytes()),
            }
        })
    }
}

/// What a row or a dead letter says about the record.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    pub topic: String,
    /// `None` also if the record has it in another form.
    pub key: Option<Vec<u8>>,
    pub has_key: bool,
    /// `None`: the key decides.
    pub partition: Option<i32>,
    /// Its timestamp, in milliseconds since 1970. A record that was sent late may have a later one.
    pub time: Option<i64>,
    /// How much earlier it may be, because the row's time has no zone.
    pub zone: i64,
    pub is_tombstone: bool,
}

pub struct Hit {
    pub event_id: String,
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub key: Option<String>,
    pub position: Option<String>,
}

pub enum Outcome {
    Found(Hit),
    /// The time was over first.
    Unfinished,
    /// The topic does not have the record, and Kafka may have removed it for this reason.
    Removed(&'static str),
    /// The topic does not have the record, and Kafka has removed none like it.
    Absent,
}

/// What the records that were read say about those that Kafka has removed.
#[derive(Default)]
struct Passed {
    /// How far timestamps go back within a partition.
    disorder: i64,
    /// The latest timestamp of the expected key.
    latest_of_key: Option<i64>,
    has_gaps: bool,
}

pub struct Search {
    scan: Scan,
    wanted: Wanted,
    passed: Passed,
    /// Where today's partitioner puts the record, once the topic is known.
    home: Option<i32>,
}

impl Search {
    pub fn new(scan: Scan, wanted: Wanted) -> Search {
        Search {
            scan,
            wanted,
            passed: Passed::default(),
            home: None,
        }
    }

    pub fn home(&self) -> Option<i32> {
        self.home
    }

    pub fn topics(&mut self) -> anyhow::Result<Vec<String>> {
        self.scan.topics()
    }

    /// Reads only the record's partition, from its time on.
    pub fn nearby(
        &mut self,
        expected: &Expected,
        deadline: Instant,
    ) -> anyhow::Result<Option<Hit>> {
        let topic = &expected.topic;
        let mut extents = self.scan.extents(topic)?;
        self.home = expected
            .partition
            .or_else(|| self.partition(expected, extents.len()));
        extents.retain(|partition, _| self.home.is_none_or(|home| home == *partition));
        let Some(time) = expected.time else {
            let topics = BTreeMap::from([(topic.clone(), extents)]);
            return Ok(self.newest_first(topics, None, i64::MAX, deadline)?.0);
        };
        // Milliseconds around the row's time, the likeliest first. A record has the time of its commit if its row's is later,
        // as when the application's clock is ahead. It lies behind later ones if its transaction was long, or it was sent late.
        let (second, margin) = (1000, CLOCKS_DIFFER + expected.zone);
        for (from, to) in [
            (0, second),
            (-second, 0),
            (second, CLOCKS_DIFFER),
            (-margin, -second),
        ] {
            let mut ranges = self
                .scan
                .since(topic, &extents, time.saturating_add(from))?;
            let later = self.scan.since(topic, &extents, time.saturating_add(to))?;
            for (range, later) in ranges.values_mut().zip(later.values()) {
                range.end = later.start;
            }
            if let (Some(hit), _) = self.read(topic, &ranges, None, deadline)? {
                return Ok(Some(hit));
            }
        }
        let ranges = self
            .scan
            .since(topic, &extents, time.saturating_add(CLOCKS_DIFFER))?;
        Ok(self.read(topic, &ranges, None, deadline)?.0)
    }

    /// Reads all partitions up to their present ends.
    pub fn everywhere(
        &mut self,
        expected: &Expected,
        deadline: Instant,
    ) -> anyhow::Result<Outcome> {
        let topic = &expected.topic;
        let mut extents = self.scan.extents(topic)?;
        let mut is_complete = true;
        // After partitions were added, the record is at its time in another one.
        if let Some(time) = expected.time {
            let later = self.scan.since(topic, &extents, time)?;
            let hit;
            (hit, is_complete) = self.read(topic, &later, expected.key.as_deref(), deadline)?;
            if let Some(hit) = hit {
                return Ok(Outcome::Found(hit));
            }
            for (extent, read) in extents.values_mut().zip(later.values()) {
                extent.end = read.start;
            }
        }
        let topics = BTreeMap::from([(topic.clone(), extents)]);
        let (hit, has_all) =
            self.newest_first(topics, expected.key.as_deref(), i64::MAX, deadline)?;
        Ok(if let Some(hit) = hit {
            Outcome::Found(hit)
        } else if self.has_expired(expected)? {
            Outcome::Removed("it is older than the oldest record that Kafka has kept")
        } else if !(is_complete && has_all) {
            Outcome::Unfinished
        } else if self.is_compacted_away(expected) {
            Outcome::Removed("the topic is compacted, and keeps only the last record of a key")
        } else {
            Outcome::Absent
        })
    }

    /// Reads about `records` of the newest records, and some of those from `time` on. `true`: all were read.
    pub fn anywhere(
        &mut self,
        topics: &[String],
        time: Option<i64>,
        records: i64,
        deadline: Instant,
    ) -> anyhow::Result<(Option<Hit>, bool)> {
        let mut all = BTreeMap::new();
        for topic in topics {
            if Instant::now() >= deadline {
                return Ok((None, false));
            }
            let extents = self.scan.extents(topic)?;
            if let Some(time) = time {
                let mut ranges = self.scan.since(topic, &extents, time)?;
                ranges
                    .values_mut()
                    .for_each(|range| range.end = range.end.min(range.start + FIRST_STEP));
                if let (Some(hit), _) = self.read(topic, &ranges, None, deadline)? {
                    return Ok((Some(hit), false));
                }
            }
            all.insert(topic.clone(), extents);
        }
        self.newest_first(all, None, records, deadline)
    }

    fn newest_first(
        &mut self,
        mut topics: BTreeMap<String, Ranges>,
        key: Option<&[u8]>,
        mut records: i64,
        deadline: Instant,
    ) -> anyhow::Result<(Option<Hit>, bool)> {
        let mut step = FIRST_STEP;
        loop {
            let unread = topics.values().flat_map(Ranges::values);
            let partitions = unread.filter(|range| !range.is_empty()).count() as i64;
            if partitions == 0 || records < partitions {
                return Ok((None, partitions == 0));
            }
            let length = step.min(records / partitions);
            for (topic, unread) in &mut topics {
                let mut ranges = unread.clone();
                for (range, unread) in ranges.values_mut().zip(unread.values_mut()) {
                    range.start = range.start.max(range.end - length);
                    unread.end = range.start;
                    records -= (range.end - range.start).max(0);
                }
                match self.read(topic, &ranges, key, deadline)? {
                    (None, true) => {}
                    (hit, _) => return Ok((hit, false)),
                }
            }
            step = step.saturating_mul(4);
        }
    }

    /// `true`: the ranges were read to their ends.
    fn read(
        &mut self,
        topic: &str,
        ranges: &Ranges,
        key: Option<&[u8]>,
        deadline: Instant,
    ) -> anyhow::Result<(Option<Hit>, bool)> {
        let (mut hit, mut latest) = (None, BTreeMap::new());
        let (wanted, passed) = (&self.wanted, &mut self.passed);
        let read = self.scan.read(topic, ranges, Some(deadline), |record| {
            if let Some(id) = wanted.id_of(record) {
                hit = Some(Hit {
                    event_id: id.clone(),
                    topic: topic.to_owned(),
                    partition: record.partition(),
                    offset: record.offset(),
                    key: record.key().map(shown),
                    position: record.header(WAL_POSITION).map(shown),
                });
                return Next::Nothing;
            }
            let time = record.timestamp();
            let latest = latest.entry(record.partition()).or_insert(time);
            if time < *latest && record.header(WALPOST_REPLAY).is_none() {
                passed.disorder = passed.disorder.max(latest.saturating_sub(time));
            }
            *latest = time.max(*latest);
            if key.is_some() && key == record.key() {
                passed.latest_of_key = passed.latest_of_key.max(Some(time));
            }
            Next::Record
        })?;
        self.passed.has_gaps |= read.has_gaps;
        Ok((hit, read.is_complete))
    }

    /// The beginnings of the partitions are asked for again, as Kafka may have removed records during the search.
    fn has_expired(&mut self, expected: &Expected) -> anyhow::Result<bool> {
        let extents = self.scan.extents(&expected.topic)?;
        if extents.values().all(|extent| extent.start == 0) {
            return Ok(false);
        }
        // No deadline: a partition that was not read would look empty, and every record of it expired.
        let oldest = self.scan.oldest(&expected.topic, &extents, None)?;
        let time = self.earliest_time(expected);
        let is_before = |partition: &i32| {
            time.zip(oldest.get(partition))
                .is_none_or(|(time, oldest)| time <= *oldest)
        };
        let is_cut = |partition: &i32| {
            extents
                .get(partition)
                .is_some_and(|extent| extent.start > 0)
                && is_before(partition)
        };
        Ok(match (expected.partition, self.home) {
            (Some(partition), _) => is_cut(&partition),
            // Its partition may be younger than the record.
            (None, Some(home)) => {
                let mut homes =
                    (1..=extents.len()).filter_map(|count| self.partition(expected, count));
                is_before(&home) && homes.any(|home| is_cut(&home))
            }
            (None, None) => extents.keys().any(is_cut),
        })
    }

    fn is_compacted_away(&mut self, expected: &Expected) -> bool {
        let (time, has_gaps) = (self.earliest_time(expected), self.passed.has_gaps);
        let is_superseded = match self.passed.latest_of_key {
            Some(latest) => expected.is_tombstone || time.is_none_or(|time| latest >= time),
            // A tombstone takes its key along.
            None => has_gaps,
        };
        expected.has_key
            && is_superseded
            && self.scan.is_compacted(&expected.topic).unwrap_or(has_gaps)
    }

    /// Records from this timestamp on may follow the expected one in its partition.
    fn earliest_time(&self, expected: &Expected) -> Option<i64> {
        let margin = self.passed.disorder.saturating_add(expected.zone);
        expected.time.map(|time| time.saturating_sub(margin))
    }

    fn partition(&self, expected: &Expected, count: usize) -> Option<i32> {
        if count == 0 || expected.has_key != expected.key.is_some() {
            return None;
        }
        let partitioner = self.scan.partitioner();
        i32::try_from(partitioner.partition(expected.key.as_deref(), count)?).ok()
    }
}
