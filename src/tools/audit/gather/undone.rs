//! Reads the server's past failovers and restores, and searches the topics for the records that they have undone.
//!
//! An undone event has no row, and its topic may have no other row in the window. So the search is a
//! read of its own, over all topics that the table's route may choose. An audit needs it only if its
//! window begins before the last promotion, restore or crash.
//!
//! A sequence gives the ids of undone events to new rows, whose events a consumer may then drop as duplicates. So if the
//! search finds undone records, a second read finds the later ones that *reuse* their ids.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    str::FromStr,
    sync::Arc,
};

use jiff::Timestamp;
use tracing::debug;

use super::{Database, address::printable, id_headers::IdHeaders};
use crate::{
    config::{Config, RECEIPTS_PREFIX},
    consume::core::identity::is_uuid,
    core::{
        record::mapping::{Mapping, OCCURRED_AT, Role, WAL_POSITION, WAL_TIMELINE, WALPOST_REPLAY},
        wal::position::Position,
    },
    kafka::{Next, Ranges, Scan, reader::Record},
    postgres::slot::{
        facts::Names,
        query::query_facts,
        timeline::{FirstTakeOvers, ServerStarts, Timelines},
    },
    tools::audit::judge::{
        event::{Digest, digest},
        undone::{Crash, Failovers, Fate, Loss, RecordOrigin, Unjudged},
    },
};

/// The memory for one undone id in a hash map, including the room that the map needs while it grows.
const BYTES_PER_ID: u64 = 64;

/// Returns `None` if the server was never promoted or restored, and has not crashed. If its history cannot be read, the result says why.
pub async fn read_failovers(database: Database<'_>) -> anyhow::Result<Option<Arc<Failovers>>> {
    let Database {
        config,
        info,
        client,
    } = database;
    let names = Names::of(config)?;
    let facts = query_facts(client, &names, &info.user).await?;
    let starts = match facts.state.record() {
        Some(_) => Some(ServerStarts::read(client, &names.slot).await?),
        None => None,
    };
    let current_timeline = facts.server.timeline;
    let history = match Timelines::read(info, current_timeline).await {
        Ok(Some(timelines)) => Ok(timelines),
        Ok(None) => Err("the server refuses TIMELINE_HISTORY".into()),
        Err(failure) => Err(format!("the server's history cannot be read: {failure:#}")),
    };
    // The replay of a promoted standby has ended where its timeline began, and the history covers that.
    let promoted_at = history.as_ref().map(Timelines::last_promotion);
    let crash = starts.as_ref().and_then(|starts| {
        let replayed_to = starts.replayed_to?;
        let is_crash = promoted_at.is_ok_and(|at| at < Some(replayed_to));
        is_crash.then_some(Crash {
            started_ms: starts.started_at.as_millisecond(),
            replayed_to,
        })
    });
    let take_overs = FirstTakeOvers::of(&facts);
    let timeline_since = take_overs.and_then(|it| it.on_timeline(current_timeline));
    let failovers = Failovers {
        current_timeline,
        history,
        cluster_since_ms: take_overs.and_then(|it| Some(it.cluster_since?.as_millisecond())),
        timeline_since_ms: timeline_since.map(Timestamp::as_millisecond),
        crash,
        wal_end: starts.as_ref().and_then(|it| it.wal_end),
        restores: starts.map(|it| it.restores).unwrap_or_default(),
    };
    Ok((failovers.has_gone_back() || crash.is_some()).then(|| Arc::new(failovers)))
}

pub fn origin_of(record: &Record<'_>) -> RecordOrigin {
    // An old event has the time of its sending as timestamp, and its own time in a header.
    let own_time = parse_header(record, OCCURRED_AT).map_or(i64::MAX, Timestamp::as_millisecond);
    RecordOrigin {
        timeline: parse_header(record, WAL_TIMELINE).unwrap_or(1),
        commit: parse_header(record, WAL_POSITION).map(|it: Position| it.commit),
        time_ms: record.timestamp().min(own_time),
        sent_from_ms: record.timestamp(),
        is_of_recovery: record.header(WALPOST_REPLAY) == Some(b"recover"),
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
    Undone(Loss),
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

/// The records whose fate depends on their rows, and for which an audit has found one.
#[derive(Default)]
pub struct RecordsWithRows(HashSet<Digest>);

impl RecordsWithRows {
    /// Takes a record that has a row. If it does not fit into `memory_bytes`, it counts as having none.
    pub fn add(&mut self, record: &Record<'_>, failovers: &Failovers, memory_bytes: u64) {
        let has_room = (self.0.len() as u64) < memory_bytes / BYTES_PER_ID;
        if has_room && failovers.fate(origin_of(record)) != Fate::Kept {
            self.0.insert(location_of(record));
        }
    }

    /// Moves the records of another table here, because tables may share a topic.
    pub fn append(&mut self, other: &mut RecordsWithRows) {
        self.0.extend(std::mem::take(&mut other.0));
    }
}

fn location_of(record: &Record<'_>) -> Digest {
    digest((record.topic(), record.partition(), record.offset()))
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
    /// The rows of earlier records were not read.
    pub window_start_ms: Option<i64>,
    pub with_rows: &'a RecordsWithRows,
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

        // Each undone id, with its first loss.
        let mut undone_ids = HashMap::<Digest, Loss>::new();
        // A record was not sent before the time of an earlier one in its partition.
        let mut latest_ms = HashMap::<(usize, i32), i64>::new();
        let most_ids = self.memory_bytes / BYTES_PER_ID;
        let mut reads = scan.read_all(&parts, None, |topic, record| {
            let provenance = self.id_headers.read(record);
            let is_too_late = self.before_ms.is_some_and(|end| record.timestamp() >= end);
            if provenance.is_of_other_producer || is_too_late {
                return Next::Record;
            }
            let mut origin = origin_of(record);
            let latest_ms = latest_ms.entry((topic, record.partition())).or_default();
            *latest_ms = origin.sent_from_ms.max(*latest_ms);
            origin.sent_from_ms = *latest_ms;
            match self.fate(record, origin, provenance.id) {
                Fate::Kept | Fate::UndoneUnlessRow(_) => {}
                Fate::Unknown(why) => *unsearched.records.entry(why).or_default() += 1,
                Fate::Undone(loss) => {
                    on_affected(self.describe(record, Harm::Undone(loss)));
                    if undone_ids.len() as u64 >= most_ids {
                        unsearched.lacks_ids = true;
                    } else if let Some(id) = provenance.id {
                        let first = undone_ids.entry(digest(id)).or_insert(loss);
                        *first = loss.min(*first);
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

    /// Returns a record's fate in the light of the rows. An event that has its row was not undone.
    fn fate(&self, record: &Record<'_>, origin: RecordOrigin, id: Option<&[u8]>) -> Fate {
        let has_row = || self.with_rows.0.contains(&location_of(record));
        let has_uuid = || {
            id.and_then(|id| str::from_utf8(id).ok())
                .is_some_and(is_uuid)
        };
        match self.failovers.fate(origin) {
            certain @ (Fate::Kept | Fate::Undone(_)) => certain,
            _ if Some(record.timestamp()) < self.window_start_ms => Fate::Kept,
            open if !has_row() => open.given_row(false),
            Fate::UndoneUnlessRow(_) if !has_uuid() => Fate::Unknown(Unjudged::RepeatableId),
            _ => Fate::Kept,
        }
    }

    /// Returns whether a record that is not undone came after an undone one with its id. That may be after the window's end.
    fn reuses_id(&self, record: &Record<'_>, undone_ids: &HashMap<Digest, Loss>) -> bool {
        let provenance = self.id_headers.read(record);
        let Some(loss) = provenance.id.and_then(|id| undone_ids.get(&digest(id))) else {
            return false;
        };
        let origin = origin_of(record);
        let is_earlier = loss.may_follow(origin);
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
    /// Its events from after our last promotion lack our timeline, or commit beyond the end of our WAL.
    fn without_foreign_topics<'t>(
        &self,
        scan: &mut Scan,
        topics: Vec<(&'t str, Ranges)>,
    ) -> anyhow::Result<Vec<(&'t str, Ranges)>> {
        let failovers = self.failovers;
        let promoted_ms = failovers
            .timeline_since_ms
            .filter(|_| failovers.current_timeline > 1);
        let Some(since_ms) = promoted_ms.max(failovers.last_start_ms()) else {
            return Ok(topics);
        };
        let later = scan.since_in_all(&topics, since_ms + 1)?;
        // The search itself reports a topic that cannot be read.
        let later = topics.iter().zip(later);
        let later = Vec::from_iter(later.map(|((name, _), it)| (*name, it.unwrap_or_default())));
        let mut is_foreign = vec![false; topics.len()];
        scan.read_all(&later, None, |index, record| {
            let origin = origin_of(record);
            let is_beyond_wal = failovers.wal_end.is_some() && origin.commit > failovers.wal_end;
            is_foreign[index] |= origin.commit.is_some()
                && (origin.timeline != failovers.current_timeline || is_beyond_wal)
                && origin.time_ms > since_ms;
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
