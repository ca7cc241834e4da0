//! Reads the server's past failovers, and searches the topics for the records that they have undone.
//!
//! An undone event has no row, and its topic may have no other row in the window. So the search is a
//! read of its own, over all topics that the table's route may choose. An audit needs it only if its
//! window begins before the last promotion.
//!
//! A sequence gives the ids of undone events to new rows, whose events a consumer may then drop as duplicates. So if the
//! search finds undone records, a second read finds the later ones that *reuse* their ids.

use std::{
    collections::{BTreeMap, HashMap},
    str::FromStr,
    sync::Arc,
};

use jiff::Timestamp;
use tracing::debug;

use super::{Database, address::printable, id_headers::IdHeaders};
use crate::{
    config::{Config, RECEIPTS_PREFIX},
    core::{
        record::mapping::{Mapping, OCCURRED_AT, Role, WAL_POSITION, WAL_TIMELINE},
        wal::position::Position,
    },
    kafka::{Next, Ranges, Scan, reader::Record},
    postgres::slot::{
        facts::Names,
        query::query_facts,
        timeline::{self, FirstTakeOvers, Timelines},
    },
    tools::audit::judge::{
        event::{Digest, digest},
        undone::{Failovers, Fate, RecordOrigin, TimelineEnd, Unjudged},
    },
};

/// The memory for one undone id in a hash map, including the room that the map needs while it grows.
const BYTES_PER_ID: u64 = 64;

/// Returns `None` if the server was never promoted. If its history cannot be read, the result says why.
pub async fn read_failovers(database: Database<'_>) -> anyhow::Result<Option<Arc<Failovers>>> {
    let Database {
        config,
        info,
        client,
    } = database;
    if timeline::current(client).await? == 1 {
        return Ok(None);
    }
    let facts = query_facts(client, &Names::of(config)?, &info.user).await?;
    let current_timeline = facts.server.timeline;
    let history = match Timelines::read(info, current_timeline).await {
        Ok(Some(timelines)) => Ok(timelines),
        Ok(None) => Err("the server refuses TIMELINE_HISTORY".into()),
        Err(failure) => Err(format!("the server's history cannot be read: {failure:#}")),
    };
    let take_overs = FirstTakeOvers::of(&facts);
    let timeline_since = take_overs.and_then(|it| it.on_timeline(current_timeline));
    Ok(Some(Arc::new(Failovers {
        current_timeline,
        history,
        cluster_since_ms: take_overs.and_then(|it| Some(it.cluster_since?.as_millisecond())),
        timeline_since_ms: timeline_since.map(Timestamp::as_millisecond),
    })))
}

pub fn origin_of(record: &Record<'_>) -> RecordOrigin {
    // An old event has the time of its sending as timestamp, and its own time in a header.
    let own_time = parse_header(record, OCCURRED_AT).map_or(i64::MAX, Timestamp::as_millisecond);
    RecordOrigin {
        timeline: parse_header(record, WAL_TIMELINE).unwrap_or(1),
        commit: parse_header(record, WAL_POSITION).map(|it: Position| it.commit),
        time_ms: record.timestamp().min(own_time),
    }
}

pub fn fate_of(record: &Record<'_>, failovers: Option<&Failovers>) -> Fate {
    failovers.map_or(Fate::Kept, |it| it.fate(origin_of(record)))
}

fn parse_header<T: FromStr>(record: &Record<'_>, name: &str) -> Option<T> {
    std::str::from_utf8(record.header(name)?).ok()?.parse().ok()
}

/// How a failover has affected a record.
#[derive(Clone, Copy)]
pub enum Harm {
    Undone(TimelineEnd),
    /// Its event is committed, but has the id of an undone one.
    ReusedId,
}

pub struct AffectedRecord {
    pub event_id: Option<String>,
    pub key: Option<String>,
    /// The record's header `aggregate_version`.
    pub version: Option<i64>,
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub position: Option<String>,
    pub harm: Harm,
}

/// What a search could not judge.
#[derive(Default)]
pub struct Unsearched {
    pub records: BTreeMap<Unjudged, u64>,
    /// Why the first topic that was not read to its end could not be.
    pub topic_failure: Option<String>,
    /// Some undone ids did not fit into memory, so the records that reuse them were not sought.
    pub lacks_ids: bool,
}

/// The topics that no table's search has taken yet. Tables may share a topic, and its records count once.
#[derive(Default)]
pub struct TopicsLeft(Option<Vec<String>>);

impl TopicsLeft {
    /// Removes and returns the topics that may have records of this mapping. Kafka is asked only once, even if that fails.
    pub fn take(
        &mut self,
        scan: &mut Scan,
        config: &Config,
        mapping: &Mapping,
    ) -> anyhow::Result<Vec<String>> {
        let is_listed = self.0.is_some();
        let left = self.0.get_or_insert_default();
        if !is_listed {
            *left = scan.topics()?;
            // The copy of a dead letter has its event's headers, but is not the event.
            left.retain(|it| *it != config.dead_letters.topic && !it.starts_with(RECEIPTS_PREFIX));
        }
        Ok(left
            .extract_if(.., |it| mapping.route.may_choose(it))
            .collect())
    }
}

/// One table's search.
pub struct UndoneSearch<'a> {
    pub failovers: &'a Failovers,
    pub id_headers: IdHeaders,
    /// The search begins at the first of these timestamps, and ignores the records from the second one on.
    pub from_ms: Option<i64>,
    pub before_ms: Option<i64>,
    /// For the undone ids.
    pub memory_bytes: u64,
}

impl UndoneSearch<'_> {
    /// Calls `on_affected` for each undone record of the `topics`, and then for each that reuses an id.
    /// `has_rows` says whether the window has rows of a topic.
    pub fn run(
        &self,
        scan: &mut Scan,
        topics: &[String],
        has_rows: impl Fn(&str) -> bool,
        mut on_affected: impl FnMut(AffectedRecord),
    ) -> anyhow::Result<Unsearched> {
        let mut unsearched = Unsearched::default();
        let mut note_failure = |failure: String| {
            unsearched.topic_failure.get_or_insert(failure);
        };
        let names = Vec::from_iter(topics.iter().map(String::as_str));
        let extents = scan.extents_of_all(&names)?;
        let mut parts = with_offsets(names, extents, &mut note_failure);
        let doubtful = Vec::from_iter(parts.extract_if(.., |(name, _)| !has_rows(name)));
        parts.extend(self.without_foreign_topics(scan, doubtful)?);
        if let Some(from_ms) = self.from_ms {
            let later = scan.since_in_all(&parts, from_ms)?;
            let names = Vec::from_iter(parts.iter().map(|(name, _)| *name));
            parts = with_offsets(names, later, &mut note_failure);
        }

        // Each undone id, with the first timeline that has lost it.
        let mut undone_ids = HashMap::<Digest, u32>::new();
        let most_ids = self.memory_bytes / BYTES_PER_ID;
        let mut reads = scan.read_all(&parts, None, |_, record| {
            let provenance = self.id_headers.read(record);
            let is_too_late = self.before_ms.is_some_and(|end| record.timestamp() >= end);
            if provenance.is_of_other_producer || is_too_late {
                return Next::Record;
            }
            match self.failovers.fate(origin_of(record)) {
                Fate::Kept => {}
                Fate::Unknown(why) => *unsearched.records.entry(why).or_default() += 1,
                Fate::Undone(end) => {
                    on_affected(self.describe(record, Harm::Undone(end)));
                    if undone_ids.len() as u64 >= most_ids {
                        unsearched.lacks_ids = true;
                    } else if let Some(id) = provenance.id {
                        let lost_on = undone_ids.entry(digest(id)).or_insert(end.timeline);
                        *lost_on = end.timeline.min(*lost_on);
                    }
                }
            }
            Next::Record
        })?;
        if !undone_ids.is_empty() {
            reads.extend(scan.read_all(&parts, None, |_, record| {
                if self.reuses_id(record, &undone_ids) {
                    on_affected(self.describe(record, Harm::ReusedId));
                }
                Next::Record
            })?);
        }
        for ((name, _), read) in parts.iter().cycle().zip(reads) {
            match read {
                Ok(read) if read.is_complete => {}
                Ok(_) => note_failure(format!(
                    "topic {name} cannot be read to its end while another producer's transaction is open"
                )),
                Err(error) => note_failure(format!("{error:#}")),
            }
        }
        Ok(unsearched)
    }

    /// Returns whether a record that is not undone came after an undone one with its id. That may be after the window's end.
    fn reuses_id(&self, record: &Record<'_>, undone_ids: &HashMap<Digest, u32>) -> bool {
        let provenance = self.id_headers.read(record);
        let Some(lost_on) = provenance.id.and_then(|id| undone_ids.get(&digest(id))) else {
            return false;
        };
        // The first new rows usually come from a backfill, whose records have no position.
        let origin = origin_of(record);
        let is_earlier = origin.commit.is_some() && origin.timeline <= *lost_on;
        let is_undone = matches!(self.failovers.fate(origin), Fate::Undone(_));
        !provenance.is_of_other_producer && !is_earlier && !is_undone
    }

    fn describe(&self, record: &Record<'_>, harm: Harm) -> AffectedRecord {
        let provenance = self.id_headers.read(record);
        AffectedRecord {
            event_id: provenance.id.map(printable),
            key: record.key().map(printable),
            version: parse_header(record, Role::AggregateVersion.name()),
            topic: record.topic().to_owned(),
            partition: record.partition(),
            offset: record.offset(),
            position: provenance.position.map(printable),
            harm,
        }
    }

    /// Leaves out the topics to which another database publishes, because its positions say nothing about this server.
    /// Its events from after our last promotion lack our timeline.
    fn without_foreign_topics<'t>(
        &self,
        scan: &mut Scan,
        topics: Vec<(&'t str, Ranges)>,
    ) -> anyhow::Result<Vec<(&'t str, Ranges)>> {
        let Some(since_ms) = self.failovers.timeline_since_ms else {
            return Ok(topics);
        };
        let later = scan.since_in_all(&topics, since_ms + 1)?;
        // The search itself reports a topic that cannot be read.
        let later = topics.iter().zip(later);
        let later = Vec::from_iter(later.map(|((name, _), it)| (*name, it.unwrap_or_default())));
        let mut is_foreign = vec![false; topics.len()];
        scan.read_all(&later, None, |index, record| {
            let origin = origin_of(record);
            is_foreign[index] |= origin.commit.is_some()
                && origin.timeline != self.failovers.current_timeline
                && self.failovers.is_after_last_promotion(origin.time_ms);
            Next::OtherPartitions
        })?;
        let mut own = Vec::new();
        for (topic, is_foreign) in topics.into_iter().zip(is_foreign) {
            if is_foreign {
                debug!(topic = topic.0, "another database publishes to this topic");
            } else {
                own.push(topic);
            }
        }
        Ok(own)
    }
}

/// Pairs each topic with its offsets, and leaves out those for which Kafka gave none.
fn with_offsets<'t>(
    names: Vec<&'t str>,
    offsets: Vec<anyhow::Result<Ranges>>,
    note_failure: &mut impl FnMut(String),
) -> Vec<(&'t str, Ranges)> {
    let mut parts = Vec::new();
    for (name, offsets) in names.into_iter().zip(offsets) {
        match offsets {
            Ok(offsets) => parts.push((name, offsets)),
            Err(error) => note_failure(format!("{error:#}")),
        }
    }
    parts
}
