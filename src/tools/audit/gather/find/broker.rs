//! The searches of `find` in Kafka: the likely records, a row's whole topic, all topics, and the undone records. The first
//! two look for several events at once, which must be of one table, topic and key.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::bail;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{
    Limits,
    facts::EventFacts,
    neighbours::{Neighbours, ONLY_TOPIC},
    open_table,
    reused_id::IdReuse,
    row::EventRow,
    search::{ExpectedRecord, FoundRecord, Search, Wanted, WantedEvent},
};
use crate::{
    base::uuid_text,
    config::{Config, mappings},
    consume::event::attribute::Attribute,
    core::sink::kafka::partitioner::Partitioner,
    kafka::Scan,
    tools::audit::{
        gather::{
            Database,
            id_headers::IdHeaders,
            records::{RecordReader, RecordSettings, describe_topic, start_offsets},
            why_unreadable,
        },
        judge::{comparison::Comparison, findings::Findings, verdict::Absence},
    },
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// For looking up the rows of a topic's oldest records. That may begin after the search's deadline.
const ROW_TIMEOUT: Duration = Duration::from_secs(2);

/// A mistyped id must not read whole topics.
const NEWEST_RECORDS: i64 = 500_000;

pub struct LikelyRecords {
    /// The partition that each record would get today, if that can be known.
    pub partitions: Vec<Option<i32>>,
    pub records: anyhow::Result<Vec<Option<FoundRecord>>>,
}

pub enum InTopic {
    Found(FoundRecord),
    Absent(Absence),
}

pub struct Broker<'a> {
    database: Database<'a>,
    limits: Limits,
    scan: Scan,
}

impl<'a> Broker<'a> {
    pub fn open(
        database: Database<'a>,
        limits: Limits,
        stop: CancellationToken,
    ) -> anyhow::Result<Broker<'a>> {
        let config = database.config;
        if let Some(why) = why_unreadable(config) {
            bail!("{why}");
        }
        let request_timeout = REQUEST_TIMEOUT.min(limits.within / 2);
        Ok(Broker {
            database,
            limits,
            scan: Scan::open(config, "walpost-find", request_timeout, stop)?,
        })
    }

    pub fn partitioner(&self) -> Partitioner {
        self.scan.partitioner()
    }

    pub fn topics(&mut self) -> anyhow::Result<Vec<String>> {
        self.scan.topics()
    }

    /// Returns whether the last request got an answer.
    pub fn answers(&self) -> bool {
        self.scan.answers()
    }

    /// Reads the records' partitions from about their times on.
    pub fn search_likely(
        &mut self,
        topic: &str,
        wanted: &Wanted,
        expected: &[ExpectedRecord],
        deadline: Instant,
    ) -> LikelyRecords {
        let mut partitions = vec![None; expected.len()];
        let records = self.scan.extents(topic).and_then(|mut offsets| {
            let today = |it: &ExpectedRecord| it.partition(&self.scan, offsets.len());
            partitions = expected.iter().map(today).collect();
            offsets.retain(|number, _| {
                partitions.contains(&None) || partitions.contains(&Some(*number))
            });
            let search = Search::new(&mut self.scan, wanted, deadline, |_| {});
            Ok(search.near_times(topic, offsets, expected)?.records)
        });
        LikelyRecords {
            partitions,
            records,
        }
    }

    /// Reads the whole topic of the wanted events, of which `row` is the oldest. The records are compared with its
    /// `neighbours`, to explain each absence.
    pub async fn search_topic(
        &mut self,
        topic: &str,
        wanted: &Wanted,
        row: &EventRow,
        time_ms: Option<i64>,
        neighbours: Neighbours,
        deadline: Instant,
    ) -> anyhow::Result<Vec<InTopic>> {
        let offsets = self.scan.extents(topic)?;
        let mut facts = describe_topic(&mut self.scan, topic, &offsets);
        let mut comparison = Comparison::new(
            neighbours.events,
            &[facts.clone()],
            Findings::only_counted(),
        );
        let mut records = RecordReader::new(RecordSettings {
            id_headers: IdHeaders::of(&row.shape.mapping),
            from_ms: neighbours.earliest_ms.map(|ms| ms - row.expected.skew_ms),
            watched_key: neighbours.wanted.first().and_then(|event| event.key),
            failovers: wanted.failovers.clone(),
            ..RecordSettings::default()
        });
        let search = Search::new(&mut self.scan, wanted, deadline, |record| {
            records.add(ONLY_TOPIC, record, &mut comparison);
        });
        let outcome = search.whole_topic(topic, time_ms)?;
        if outcome.records.iter().all(Option::is_some) {
            return Ok(outcome
                .records
                .into_iter()
                .flatten()
                .map(InTopic::Found)
                .collect());
        }
        // These facts are known only now. Kafka may also have removed records during the search.
        facts.start_offsets = start_offsets(&self.scan.extents(topic)?);
        facts.is_read_to_end = !outcome.is_unfinished;
        facts.has_gaps = outcome.has_gaps;
        facts.may_have_later_rows = !neighbours.reach_end_of_table;
        let look_up = async {
            let table = open_table(self.database.info, &row.shape.mapping, ROW_TIMEOUT).await?;
            records
                .look_up_rows(&table, ONLY_TOPIC, &facts, &mut comparison)
                .await;
            anyhow::Ok(())
        };
        if let Ok(Err(error)) = timeout(ROW_TIMEOUT, look_up).await {
            debug!("cannot look up the rows of records: {error:#}");
        }
        let absences = comparison.absences(&neighbours.wanted, &[facts]);
        let in_topic = |(record, absence)| match record {
            Some(record) => InTopic::Found(record),
            // Even an unfinished search has read the oldest records, and they alone prove an expiry.
            None if !outcome.is_unfinished || absence == Absence::Expired => {
                InTopic::Absent(absence)
            }
            None => InTopic::Absent(Absence::SearchUnfinished),
        };
        Ok(outcome
            .records
            .into_iter()
            .zip(absences)
            .map(in_topic)
            .collect())
    }

    /// Searches for events without a row.
    pub fn search_all(
        &mut self,
        topics: &[String],
        wanted: &Wanted,
        deadline: Instant,
    ) -> anyhow::Result<Vec<InTopic>> {
        // An id with a time may have been made a moment after its transaction began.
        let mut ids = wanted.events.iter().flat_map(|event| &event.spellings);
        let time_ms = ids
            .find_map(|id| uuid_text::millisecond_of_version_7(id))
            .map(|ms| ms - 1000);
        let most_records = (!self.limits.searches_all_records).then_some(NEWEST_RECORDS);
        let search = Search::new(&mut self.scan, wanted, deadline, |_| {});
        let outcome = search.many_topics(topics, time_ms, most_records)?;
        let in_topic = |record| match record {
            Some(record) => InTopic::Found(record),
            None if outcome.has_read_newest => InTopic::Absent(Absence::NotAmongNewest),
            None if outcome.is_unfinished => InTopic::Absent(Absence::SearchUnfinished),
            None => InTopic::Absent(Absence::Unexplained),
        };
        Ok(outcome.records.into_iter().map(in_topic).collect())
    }

    /// Searches between two timestamps for undone records with the ids of the wanted events.
    pub fn search_undone(
        &mut self,
        topics: &[String],
        wanted: &Wanted,
        from_ms: i64,
        before_ms: Option<i64>,
        deadline: Instant,
    ) -> anyhow::Result<Vec<IdReuse>> {
        let most_records = (!self.limits.searches_all_records).then_some(NEWEST_RECORDS);
        let search = Search::new(&mut self.scan, wanted, deadline, |_| {});
        let outcome = search.undone_between(topics, from_ms, before_ms, most_records)?;
        let id_reuse = |record| match record {
            Some(record) => IdReuse::Found(record),
            None if outcome.is_unfinished => {
                IdReuse::Unknown("not all records from before the failover were read".into())
            }
            None => IdReuse::NotFound,
        };
        Ok(outcome.records.into_iter().map(id_reuse).collect())
    }
}

/// Returns how the records of these events of one table are recognised.
pub fn wanted(config: &Config, events: &[&mut EventFacts]) -> anyhow::Result<Wanted> {
    let wanted_event = |facts: &&mut EventFacts| WantedEvent {
        spellings: facts.spellings.clone(),
        required_key: facts.tables.row.as_ref().and_then(EventRow::required_key),
        has_row: facts.tables.row.is_some(),
    };
    let mut wanted = Wanted {
        events: events.iter().map(wanted_event).collect(),
        id_headers: Vec::new(),
        attributes: Vec::new(),
        failovers: events.first().and_then(|facts| facts.failovers.clone()),
    };
    if let Some(row) = events.iter().find_map(|facts| facts.tables.row.as_ref()) {
        wanted.id_headers.push(IdHeaders::of(&row.shape.mapping));
        return Ok(wanted);
    }
    // Without a row, the id may be wherever a table writes it or a consumer reads it.
    for mapping in mappings(config)? {
        let headers = IdHeaders::of(&mapping);
        if !wanted.id_headers.contains(&headers) {
            wanted.id_headers.push(headers);
        }
    }
    let attributes = BTreeSet::from_iter(config.consumer.iter().map(|it| it.event_id.as_str()));
    wanted.attributes = attributes.into_iter().map(Attribute::new).collect();
    Ok(wanted)
}
