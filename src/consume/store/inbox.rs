//! The inbox: claims of event ids, and what is known of an event before it is applied.

use std::collections::{HashMap, HashSet};

use anyhow::Context as _;
use futures_util::future::{join, join3};
use tokio_postgres::{Row, types::Type};
use tracing::warn;

use super::{
    client::{PipelinedClient, StoreError},
    statement::Typed,
    statements,
};
use crate::consume::{
    consumer::Consumer,
    core::{
        ConsumerRecord, InboxFacts, Ownership,
        identity::{EventIdentity, StoredEvent, key_hash, may_equal, other_name},
    },
};

/// Claims these records' events, and then reads what is known of them. It takes one round trip
/// unless one of their ids is known already. `suffixes`: which records may not take a free id.
pub async fn claim(
    client: &PipelinedClient,
    consumer: &Consumer,
    partition: i32,
    records: &[&ConsumerRecord],
    suffixes: &[bool],
) -> Result<InboxFacts, StoreError> {
    let events = identities(consumer, records);
    let (mut expected, mut unexpected) = (HashMap::new(), Vec::new());
    for ((record, event), needs_suffix) in records.iter().zip(&events).zip(suffixes) {
        if *needs_suffix {
            expected.extend(event.longer_name().map(|name| (record.offset, name)));
            unexpected.push(event.id.to_owned());
        } else {
            unexpected.extend(event.longer_name());
        }
    }
    let ids: Vec<_> = records.iter().map(|it| name(&expected, it)).collect();
    let keys = distinct_keys(records);
    let values: [Typed<'_>; 4] = [
        (&consumer.name, Type::TEXT),
        (&partition, Type::INT4),
        (&ids, Type::TEXT_ARRAY),
        (&keys, Type::BYTEA_ARRAY),
    ];
    // One after the other on the server: what is known is read after the claim.
    let (claimed, facts, others) = join3(
        insert(client, consumer, records, &events, &ids),
        client.query(statements::known(), &values),
        stored(client, consumer, &unexpected),
    )
    .await;
    let (mut claimed, rows, others) = (claimed?, facts?, others?);
    let mut facts = read_known(rows.first().context("no answer").map_err(StoreError)?)?;
    if claimed.len() == records.len() && facts.with_letter.is_empty() && others.is_empty() {
        facts.names = expected;
        return Ok(facts);
    }
    let ours = records.iter().filter(|it| claimed.contains(&it.offset));
    let ours: HashSet<_> = ours.map(|record| name(&expected, record)).collect();
    let mut before = stored(client, consumer, &all_names(&events)).await?;
    before.retain(|name, event| event.has_letter || !ours.contains(name.as_str()));
    assign_names(records, &events, suffixes, before, &mut facts);
    if facts.names != expected {
        unclaim(client, consumer, &Vec::from_iter(ours)).await?;
        let names: Vec<_> = records.iter().map(|it| name(&facts.names, it)).collect();
        claimed = insert(client, consumer, records, &events, &names).await?;
    }
    let offsets = records.iter().map(|record| record.offset);
    facts.duplicates = offsets.filter(|it| !claimed.contains(it)).collect();
    Ok(facts)
}

/// Returns the name under which the record is stored. `names`: of [`InboxFacts`].
pub fn name<'a>(names: &'a HashMap<i64, String>, record: &'a ConsumerRecord) -> &'a str {
    names.get(&record.offset).unwrap_or(&record.event_id)
}

pub async fn unclaim(
    client: &PipelinedClient,
    consumer: &Consumer,
    names: &[&str],
) -> Result<(), StoreError> {
    let values: [Typed<'_>; 2] = [(&consumer.name, Type::TEXT), (&names, Type::TEXT_ARRAY)];
    client.query(statements::UNCLAIM, &values).await.map(drop)
}

/// Reads what is known without a claim. `None`: the partition is not as its owner left it.
pub async fn look_up(
    client: &PipelinedClient,
    consumer: &Consumer,
    ownership: &Ownership,
    records: &[&ConsumerRecord],
    suffixes: &[bool],
) -> Result<Option<InboxFacts>, StoreError> {
    let (events, keys) = (identities(consumer, records), distinct_keys(records));
    let names = all_names(&events);
    let values: [Typed<'_>; 5] = [
        (&consumer.name, Type::TEXT),
        (&ownership.partition, Type::INT4),
        (&names, Type::TEXT_ARRAY),
        (&keys, Type::BYTEA_ARRAY),
        (&ownership.token.0, Type::INT8),
    ];
    // The inbox first: what it forgets in between is then known to be forgotten.
    let rows = client.query(statements::look_up(), &values);
    let (stored, rows) = join(stored(client, consumer, &names), rows).await;
    let (stored, rows) = (stored?, rows?);
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let mut facts = read_known(row)?;
    assign_names(records, &events, suffixes, stored, &mut facts);
    Ok(Some(facts))
}

/// Returns the name for an event that is to be stored, if that is not its id.
pub async fn find_other_name(
    client: &PipelinedClient,
    consumer: &Consumer,
    event: EventIdentity<'_>,
    needs_suffix: bool,
) -> Result<Option<String>, StoreError> {
    let stored = stored(client, consumer, &all_names(&[event])).await?;
    Ok(other_name(&event, needs_suffix, &stored))
}

/// Returns the offsets of the records whose names were free.
async fn insert(
    client: &PipelinedClient,
    consumer: &Consumer,
    records: &[&ConsumerRecord],
    events: &[EventIdentity<'_>],
    names: &[&str],
) -> Result<HashSet<i64>, StoreError> {
    let partition = records.first().map_or(0, |record| record.partition);
    let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
    let times: Vec<_> = records.iter().map(|record| record.at).collect();
    let keys: Vec<_> = events.iter().map(|event| event.key_hash).collect();
    let scopes: Vec<_> = events.iter().map(|event| event.scope).collect();
    let values: [Typed<'_>; 7] = [
        (&consumer.name, Type::TEXT),
        (&partition, Type::INT4),
        (&names, Type::TEXT_ARRAY),
        (&offsets, Type::INT8_ARRAY),
        (&times, Type::INT8_ARRAY),
        (&keys, Type::INT4_ARRAY),
        (&scopes, Type::TEXT_ARRAY),
    ];
    let rows = client.query(statements::CLAIM, &values).await?;
    rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

/// Reads what the inbox and the dead letters have under these names.
async fn stored(
    client: &PipelinedClient,
    consumer: &Consumer,
    names: &[String],
) -> Result<HashMap<String, StoredEvent>, StoreError> {
    if names.is_empty() {
        return Ok(HashMap::new());
    }
    let values: [Typed<'_>; 2] = [(&consumer.name, Type::TEXT), (&names, Type::TEXT_ARRAY)];
    let read = |row: &Row| {
        let event = StoredEvent {
            scope: row.try_get("scope")?,
            key_hash: row.try_get("key_hash")?,
            partition: row.try_get("partition")?,
            offset: row.try_get("offset")?,
            is_in_inbox: row.try_get("is_in_inbox")?,
            has_letter: row.try_get("has_letter")?,
        };
        Ok((row.try_get("event_id")?, event))
    };
    let rows = client.query(statements::stored(), &values).await?;
    rows.iter().map(read).collect()
}

/// Fills in the names of the records, and which of them are in the inbox. Warns of duplicates that
/// are probably other events: a repeat has the key of its first record.
fn assign_names(
    records: &[&ConsumerRecord],
    events: &[EventIdentity<'_>],
    suffixes: &[bool],
    mut stored: HashMap<String, StoredEvent>,
    facts: &mut InboxFacts,
) {
    let mut with_other_key = Vec::new();
    for ((record, event), needs_suffix) in records.iter().zip(events).zip(suffixes) {
        let other = other_name(event, *needs_suffix, &stored);
        facts.names.extend(other.map(|name| (record.offset, name)));
        let first = stored
            .entry(name(&facts.names, record).to_owned())
            .or_insert_with(|| StoredEvent::of(record, event.key_hash));
        if first.is_in_inbox {
            facts.duplicates.insert(record.offset);
        }
        if !may_equal(first.key_hash, event.key_hash) {
            with_other_key.push((record, first.partition, first.offset));
        }
    }
    let letters = stored.into_iter().filter(|(_, event)| event.has_letter);
    facts.with_letter = letters.map(|(name, _)| name).collect();
    if let Some((record, first_partition, first_offset)) = with_other_key.first() {
        let (partition, offset) = (record.partition, record.offset);
        warn!(
            event_id = record.event_id,
            records = with_other_key.len(),
            "record {partition}/{offset} has the event id of record {first_partition}/{first_offset}, but another key, \
            and is not applied: event ids must be unique in the topic; consumer.event_id names their header"
        );
    }
}

fn identities<'a>(consumer: &Consumer, records: &[&'a ConsumerRecord]) -> Vec<EventIdentity<'a>> {
    let identity = |record: &&'a ConsumerRecord| EventIdentity {
        id: &record.event_id,
        scope: record.scope.as_deref(),
        key_hash: record.key.as_deref().map(key_hash),
        is_from_queue: consumer.queue.is_some(),
    };
    records.iter().map(identity).collect()
}

fn all_names(events: &[EventIdentity<'_>]) -> Vec<String> {
    let ids = events.iter().map(|event| event.id.to_owned());
    ids.chain(events.iter().filter_map(EventIdentity::longer_name))
        .collect()
}

fn distinct_keys<'a>(records: &[&'a ConsumerRecord]) -> Vec<&'a [u8]> {
    let mut keys: Vec<_> = records.iter().filter_map(|r| r.key.as_deref()).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Reads the columns of [`statements::known`].
fn read_known(row: &Row) -> Result<InboxFacts, StoreError> {
    let keys: Option<Vec<Vec<u8>>> = row.try_get(3)?;
    let scopes: Option<Vec<Option<String>>> = row.try_get(4)?;
    let mut held: HashMap<_, Vec<_>> = HashMap::new();
    for (key, scope) in keys.into_iter().flatten().zip(scopes.into_iter().flatten()) {
        held.entry(key).or_default().push(scope);
    }
    Ok(InboxFacts {
        forgotten: row.try_get(0)?,
        forgotten_anywhere: row.try_get(1)?,
        with_letter: row.try_get::<_, Vec<String>>(2)?.into_iter().collect(),
        held,
        ..InboxFacts::default()
    })
}
