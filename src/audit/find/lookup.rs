//! From what was typed to the event's row, and to the topics in which an event without a row may be.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use jiff::Timestamp;
use tokio_postgres::Client;

use super::{APPLICATION, answer::TableRow, search::Expected};
use crate::{
    audit::{
        identity::{Namer, is_tombstone, shown, zone_margin},
        scope,
    },
    config::Config,
    core::{
        record::{
            event_time::own_time,
            mapping::{Mapping, Role},
            row::OutboxRow,
        },
        wal::{pgoutput::Tuple, position::PgTime},
    },
    error::{Exit, Stop},
    postgres::{
        client::{conninfo::ConnInfo, sql},
        outbox::{
            audited::{self, RowFacts},
            reader::Reader,
        },
    },
    stop,
};

const LONGEST_ID: usize = 1024;

/// How many rows are read to learn the topics of a table whose configuration does not name them.
const SAMPLE_ROWS: u32 = 1000;

pub struct Located {
    pub mapping: Arc<Mapping>,
    /// As its record has it.
    pub event_id: String,
    /// As its dead letters have it.
    pub stored_id: String,
    pub key: Option<String>,
    pub shown: TableRow,
    pub facts: RowFacts,
    pub expected: Expected,
}

/// Returns the id without what a copy from a log or from JSON brings along, and then its other spellings.
pub fn spellings(text: &str) -> Result<Vec<String>, Stop> {
    let is_around = |c: char| c.is_whitespace() || "\"'`“”‘’\u{feff}\u{200b}".contains(c);
    let id = text
        .trim_start_matches(is_around)
        .trim_end_matches(|c: char| is_around(c) || c == ',');
    if id.is_empty() || id.len() > LONGEST_ID || id.contains('\0') {
        return Err(stop!(
            Exit::Usage,
            "an event id has 1 to {LONGEST_ID} bytes, none of them zero: give the value of the column with role event_id"
        ));
    }
    let mut all = vec![id.to_owned()];
    for other in [id.to_lowercase(), id.to_uppercase(), text.to_owned()] {
        if !all.contains(&other) && other.len() <= LONGEST_ID {
            all.push(other);
        }
    }
    Ok(all)
}

/// Returns the milliseconds since 1970 that a UUID of version 7 begins with.
pub fn time_in(id: &str) -> Option<i64> {
    match id.split('-').collect::<Vec<_>>()[..] {
        [high, low, version, _, _]
            if id.len() == 36 && high.len() + low.len() == 12 && version.starts_with('7') =>
        {
            i64::from_str_radix(&format!("{high}{low}"), 16).ok()
        }
        _ => None,
    }
}

/// A connection whose statements end after `limit`, also when no one waits for them any more.
pub async fn connect(info: &ConnInfo, limit: Duration) -> anyhow::Result<Client> {
    let settings = format!("-c statement_timeout={}", limit.as_millis().max(1));
    Ok(sql::connect_and_hear(info, APPLICATION, &settings, |_| {}).await?)
}

pub async fn open(
    info: &ConnInfo,
    mapping: &Arc<Mapping>,
    limit: Duration,
) -> anyhow::Result<Reader> {
    let reader = Reader::describe_on(connect(info, limit).await?, mapping).await?;
    reader.may_read(&info.user).await?;
    Ok(reader)
}

pub async fn locate(
    reader: &Reader,
    slot: &str,
    spellings: &[String],
) -> anyhow::Result<Option<Located>> {
    let Some(tuple) = audited::row_of(reader, slot, spellings).await? else {
        return Ok(None);
    };
    let (shape, mut namer) = (reader.shape(), Namer::default());
    let row = OutboxRow::new(shape, Tuple::from_bytes(&tuple))?;
    let named = namer.name(&row);
    let now = PgTime::from(Timestamp::now());
    // A time that is yet to come is not the record's.
    let time = own_time(&row, now).filter(|time| *time < now.unix_millis());
    let key = named
        .key
        .filter(|_| !scope::has_encoded_keys(&shape.mapping));
    let text = |id: Option<&[u8]>| String::from_utf8_lossy(id.unwrap_or_default()).into_owned();
    Ok(Some(Located {
        mapping: shape.mapping.clone(),
        event_id: text(named.id),
        stored_id: text(row.event_id()),
        key: named.key.map(shown),
        shown: TableRow {
            order_by: row.order_by().map(shown),
            occurred_at: time.and_then(|time| Timestamp::from_millisecond(time).ok()),
            event_type: row.role(Role::EventType).ok().flatten().map(shown),
        },
        facts: RowFacts::of(reader, &tuple)?,
        expected: Expected {
            topic: named.topic.to_owned(),
            key: key.map(<[u8]>::to_vec),
            has_key: named.key.is_some(),
            partition: named.partition,
            time,
            zone: time.map_or(0, |_| zone_margin(shape)),
            is_tombstone: is_tombstone(&row),
        },
    }))
}

/// Returns those of the cluster's topics that the configuration publishes to or consumes.
pub async fn own_topics(
    config: &Config,
    readers: &[Reader],
    mut all: Vec<String>,
    limit: Duration,
) -> anyhow::Result<Vec<String>> {
    let (mut names, mut prefixes, mut patterns) = (BTreeSet::new(), Vec::new(), Vec::new());
    for outbox in &config.outbox {
        match outbox.topic.split_once('{') {
            None if !outbox.topic.is_empty() && outbox.topic_regex.is_empty() => {
                names.insert(outbox.topic.clone());
            }
            Some((prefix, _)) if !prefix.is_empty() && outbox.topic_regex.is_empty() => {
                prefixes.push(prefix)
            }
            _ => {
                for reader in readers
                    .iter()
                    .filter(|one| one.table().name == outbox.table)
                {
                    names.extend(sampled_topics(reader, limit).await?);
                }
            }
        }
    }
    for consumer in &config.consumer {
        names.extend(consumer.topics.iter().chain([&consumer.topic]).cloned());
        patterns.extend(consumer.pattern()?);
    }
    all.retain(|topic| {
        let is_own = names.contains(topic)
            || prefixes.iter().any(|prefix| topic.starts_with(prefix))
            || patterns.iter().any(|pattern| pattern.is_match(topic));
        // The copy of a dead letter has its event's id.
        is_own && *topic != config.dead_letters.topic
    });
    Ok(all)
}

async fn sampled_topics(reader: &Reader, limit: Duration) -> anyhow::Result<BTreeSet<String>> {
    let (mut topics, mut namer) = (BTreeSet::new(), Namer::default());
    let mut rows = reader.some_rows(SAMPLE_ROWS, limit).await?;
    while let Some(tuple) = rows.next().await? {
        let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
        topics.insert(namer.name(&row).topic.to_owned());
    }
    reader.end().await?;
    Ok(topics)
}
