//! The rewind of one topic: what rules it out, what it would do, and the change itself.

use std::collections::{BTreeMap, HashSet};

use anyhow::ensure;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    RewindTarget,
    range::{Fate, RewindRanges},
    records::RecordReader,
};
use crate::{
    base::{
        command_line::dead_letters_of,
        error::{Exit, Stop},
        time::in_utc,
    },
    consume::{
        consumer::{Consumer, TableMode, Target},
        core::{
            ConsumerRecord, FencingToken, TypeRole, VersionGaps,
            identity::{key_hash, may_equal},
        },
        event::NO_VERSION,
        store::{
            history::History,
            rewind::{OpenLetters, RewindStore, StoredPartitions},
            table::lookup,
        },
    },
    os::terminal::quantity,
    stop,
    tools::progress::ShowsProgress,
};

/// What one read of the ranges has found.
#[derive(Default)]
pub struct Counts {
    pub records: u64,
    pub events: u64,
    pub skipped: u64,
    /// The records whose types `consumer.types` does not list.
    pub unlisted: u64,
    /// The tombstones that lack a version, and so become dead letters.
    pub without_version: u64,
    /// By column, the hashes of the keys whose rows would lose their values there.
    pub emptied: BTreeMap<String, HashSet<i32>>,
    /// A record has a key and no version, so only its offset orders it.
    has_unversioned: bool,
    /// An offset has no record: it had a transaction's marker or an aborted record, or was compacted.
    has_gaps: bool,
}

/// What becomes of the consumer's versions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Versions {
    None,
    Kept,
    Forgotten,
}

/// Whether compaction may have removed records of the ranges.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Compaction {
    No,
    Yes,
    /// Offsets lack records, and the brokers do not describe the topic's settings.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Count,
    Forget,
}

pub struct TopicPlan {
    pub consumer: Consumer,
    pub target: RewindTarget,
    pub ranges: RewindRanges,
    pub counts: Counts,
    pub compaction: Compaction,
}

impl TopicPlan {
    /// Returns `None` if no worker has ever owned a partition of the topic.
    pub async fn make(
        store: &RewindStore,
        reader: &mut RecordReader,
        consumer: Consumer,
        target: RewindTarget,
        progress: &mut impl ShowsProgress,
    ) -> anyhow::Result<Option<TopicPlan>> {
        // The tokens are read before the group is asked. A consumer that starts later changes them.
        let stored = store.partitions(&consumer.name).await?;
        if stored.values().all(|it| it.token == FencingToken(0)) {
            return Ok(None);
        }
        let topic = reader.describe(store.client(), &consumer).await?;
        refuse_members(&consumer, reader.count_members(&consumer)?)?;
        let ranges = reader.find_ranges(&consumer.topic, &topic, &stored, target.millis())?;
        refuse_open_letters(store, &consumer, &ranges).await?;
        let counts = read_ranges(store, reader, &consumer, &ranges, Pass::Count, progress)?;
        let compaction = match reader.is_compacted(&consumer.topic) {
            Some(true) => Compaction::Yes,
            None if counts.has_gaps => Compaction::Unknown,
            Some(false) | None => Compaction::No,
        };
        let plan = TopicPlan {
            consumer,
            target,
            ranges,
            counts,
            compaction,
        };
        plan.refuse_misorder()?;
        Ok(Some(plan))
    }

    pub fn versions(&self) -> Versions {
        let is_whole_history = self.target == RewindTarget::Earliest
            && self.ranges.cut_off().is_empty()
            && self.compaction == Compaction::No;
        match self.consumer.target {
            _ if self.consumer.parser.version.is_none() => Versions::None,
            // The rows keep their versions. Without those of the tombstones, deleted rows would return for a while.
            Target::Table(_) => Versions::Kept,
            _ if is_whole_history => Versions::Forgotten,
            _ => Versions::Kept,
        }
    }

    /// An unfinished rewind can have left no record in the ranges, and still have kept the versions.
    pub fn is_empty(&self) -> bool {
        self.counts.records == 0 && self.versions() != Versions::Forgotten
    }

    fn refuse_misorder(&self) -> Result<(), Stop> {
        let Consumer { name, topic, .. } = &self.consumer;
        if self.consumer.settings.version_gaps != VersionGaps::Allow
            && self.versions() == Versions::Kept
        {
            let why = match self.compaction {
                Compaction::No => "has lost records",
                Compaction::Yes => "is compacted",
                Compaction::Unknown => {
                    "may be compacted, which only a login with DescribeConfigs can rule out"
                }
            };
            return Err(stop!(
                Exit::Error,
                "consumer {name} has version_gaps = \"hold\" and needs every version of each key, but topic {topic} {why}"
            ));
        }
        let is_ordered_by_version =
            self.versions() != Versions::None && !self.counts.has_unversioned;
        let moved_at = self
            .ranges
            .keys_moved_at()
            .filter(|_| !is_ordered_by_version);
        match moved_at.and_then(|at| Timestamp::from_millisecond(at).ok()) {
            Some(at) => Err(stop!(
                Exit::Error,
                "partitions were added to topic {topic}, so a key's events from before and after that would be applied in any \
                 order: choose a time after {}",
                in_utc(at)
            )),
            None => Ok(()),
        }
    }

    /// Makes the change within the store's open transaction.
    pub async fn apply(
        &self,
        store: &RewindStore,
        reader: &mut RecordReader,
        progress: &mut impl ShowsProgress,
    ) -> anyhow::Result<()> {
        let Consumer { name, topic, .. } = &self.consumer;
        let stored = self
            .ranges
            .0
            .iter()
            .map(|(number, it)| (*number, it.stored));
        ensure!(
            store
                .lock(name, &StoredPartitions::from_iter(stored))
                .await?,
            "consumer {name} has run since its events were counted, and nothing was changed: stop it, and try again"
        );
        // An operator may have replayed an ignored dead letter meanwhile.
        refuse_open_letters(store, &self.consumer, &self.ranges).await?;
        let starts = self.ranges.starts();
        store
            .move_back(name, &starts, self.target.millis(), &self.details())
            .await?;
        if self.versions() == Versions::Forgotten {
            store.forget_versions(name).await?;
        }
        let counts = read_ranges(
            store,
            reader,
            &self.consumer,
            &self.ranges,
            Pass::Forget,
            progress,
        )?;
        ensure!(
            counts.records == self.counts.records,
            "Kafka has removed records of topic {topic} since they were counted, and nothing was changed: try again"
        );
        Ok(())
    }

    /// Returns the entry of the audit log.
    fn details(&self) -> Value {
        let moved = self
            .ranges
            .0
            .iter()
            .filter(|(_, it)| it.start < it.stored.position);
        let moved =
            moved.map(|(number, it)| (number, json!({"from": it.stored.position, "to": it.start})));
        let to = match self.target {
            RewindTarget::Earliest => "earliest".to_owned(),
            RewindTarget::Time(time) => time.to_string(),
        };
        json!({
            "to": to,
            "events": self.counts.events,
            "positions": BTreeMap::from_iter(moved),
            "forgot_versions": self.versions() == Versions::Forgotten,
        })
    }
}

fn refuse_members(consumer: &Consumer, members: usize) -> Result<(), Stop> {
    if members == 0 {
        return Ok(());
    }
    Err(stop!(
        Exit::Error,
        "consumer {} is running, as its Kafka group has {}: stop all its processes first. One that was killed stays a member \
         for session.timeout.ms (45 s by default)",
        consumer.name,
        quantity(members as u64, "member")
    ))
}

async fn refuse_open_letters(
    store: &RewindStore,
    consumer: &Consumer,
    ranges: &RewindRanges,
) -> anyhow::Result<()> {
    let name = &consumer.name;
    let Some(OpenLetters { count, first_id }) = store.open_letters(name, &ranges.starts()).await?
    else {
        return Ok(());
    };
    Err(stop!(
        Exit::Error,
        "consumer {name} has {} among these events, beginning with {first_id}, and each would hold the earlier events of its \
         key: replay or ignore them first; {} shows them",
        quantity(count, "open dead letter"),
        dead_letters_of(Some(name)).words("list").inline()
    )
    .into())
}

/// Counts the records by their fates. `Pass::Forget` also removes from the inbox the events that are applied again.
fn read_ranges(
    store: &RewindStore,
    reader: &mut RecordReader,
    consumer: &Consumer,
    ranges: &RewindRanges,
    pass: Pass,
    progress: &mut impl ShowsProgress,
) -> anyhow::Result<Counts> {
    let offsets = ranges
        .0
        .values()
        .map(|it| (it.end - it.start).max(0).unsigned_abs());
    let doing = match pass {
        Pass::Count => "counting the events",
        Pass::Forget => "rewinding",
    };
    progress.begin(offsets.sum(), "records", doing)?;
    let mut counts = Counts::default();
    let mut layout = None;
    let has_gaps = reader.read(consumer, ranges, async |records: &[ConsumerRecord]| {
        let records = Vec::from_iter(records);
        let entries = History::of(store.client(), consumer).entries(&records);
        // What another key has stored under the event's id must stay.
        let events = records.iter().zip(entries.await?).map(|(record, entry)| {
            let key = record.key.as_deref().map(key_hash);
            (entry.filter(|it| may_equal(it.key_hash, key))).unwrap_or_default()
        });
        let events = Vec::from_iter(events);
        let mut again = Vec::new();
        let mut states = Vec::new();
        for (record, event) in records.iter().zip(&events) {
            let fate = ranges.fate(record.position(), event);
            counts.records += u64::from(fate != Fate::Unread);
            if record.role == TypeRole::Unlisted {
                counts.unlisted += u64::from(fate != Fate::Unread);
                continue;
            }
            let lacks_version = record
                .fault
                .as_ref()
                .is_some_and(|it| it.code == NO_VERSION);
            counts.without_version +=
                u64::from(fate == Fate::Event && record.is_tombstone() && lacks_version);
            if fate == Fate::Event && record.row_version().is_some() && !record.is_tombstone() {
                states.push(*record);
            }
            counts.events += u64::from(fate == Fate::Event);
            counts.skipped += u64::from(matches!(fate, Fate::Repeat | Fate::Skipped));
            counts.has_unversioned |=
                record.key.is_some() && record.version.or(record.row_version()).is_none();
            // Only an event's own record removes it. If compaction has removed that one, a repeat would follow newer events.
            again.extend((fate == Fate::Event).then_some(event));
        }
        if pass == Pass::Forget {
            store.forget_events(&consumer.name, &again).await?;
        }
        if let Target::Table(target) = &consumer.target
            && target.mode == TableMode::State
            && pass == Pass::Count
        {
            let layout = match &layout {
                Some(layout) => layout,
                None => layout.insert(lookup::read_layout(store.client(), target).await?),
            };
            for (state, column) in
                lookup::find_emptied(store.client(), target, layout, &states).await?
            {
                let keys = counts
                    .emptied
                    .entry(target.reader.column_name(column).into());
                keys.or_default()
                    .extend(states[state].key.as_deref().map(key_hash));
            }
        }
        progress.set_done(counts.records);
        Ok(())
    });
    progress.end();
    Ok(Counts {
        has_gaps: has_gaps?,
        ..counts
    })
}
