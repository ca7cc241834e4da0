//! `walpost.inbox`, which has a row for each settled event, and so detects duplicates. To *claim* an event
//! is to insert that row. Handler `sql` claims before its call; handler `http` looks up before its
//! request, and claims afterwards.
//!
//! A row's key is the event's *name*. That is its id, unless an event of another scope has the same
//! id: order 7 is `7`, and payment 7 then gets the longer name `7@@payment`. A *scope* is the
//! kind of aggregate within which ids are unique. A missing scope matches any. A RabbitMQ queue can carry several
//! topics, so there another key also makes another event, and the longer name includes the key's hash.
//! Elsewhere such a record has a *reused id*: it gets that name too, but waits for an operator.
//!
//! With handler `http` the name is the `Idempotency-Key`, so it must not depend on which event came
//! first. The first scope that a consumer meets is recorded as its *plain scope*, which `InboxBatch::new` may
//! write, and uses bare ids. The others get the longer name even if the id is free, except for uuids and for
//! fallback ids, which are made of partition and offset.
//!
//! Claim and lookup return the *facts*: duplicates, longer names, names with a dead letter, held keys,
//! and the newest event time that the clean-up has *forgotten*. An event that is no newer may be a
//! duplicate without a row.

use std::collections::{BTreeSet, HashMap, HashSet};

use anyhow::Context as _;
use futures_util::future::join3;
use tokio_postgres::Row;
use tracing::warn;

use super::{
    client::{PipelinedClient, StoreError},
    positions,
    scope::{PlainScope, naming_scope},
    statement::statement,
};
use crate::consume::{
    core::{
        ConsumerRecord, InboxFacts, Ownership,
        identity::{EventIdentity, StoredEvent, key_hash, longer_name_if_needed, may_equal},
    },
    event::has_fallback_id,
};

type StoredEvents = HashMap<String, StoredEvent>;

/// The records of one claim or lookup. The three lists are parallel.
pub struct InboxBatch<'a> {
    client: &'a PipelinedClient,
    records: &'a [&'a ConsumerRecord],
    events: Vec<EventIdentity<'a>>,
    /// Whether the record gets its longer name even if its id is free.
    needs_suffix: Vec<bool>,
}

impl<'a> InboxBatch<'a> {
    pub async fn new(
        client: &'a PipelinedClient,
        plain_scope: &mut PlainScope,
        records: &'a [&'a ConsumerRecord],
    ) -> Result<Self, StoreError> {
        let mut events = Vec::with_capacity(records.len());
        let mut scopes = Vec::with_capacity(records.len());
        for record in records {
            let event = EventIdentity {
                id: &record.event_id,
                scope: record.scope.as_deref(),
                key_hash: record.key.as_deref().map(key_hash),
                is_from_queue: client.consumer().queue.is_some(),
            };
            // `None`: the event needs no suffix while its id is free. That holds for handler `sql`, a uuid, a
            // fallback id, and an event without a scope.
            scopes.push(naming_scope(client, event).filter(|_| !has_fallback_id(record)));
            events.push(event);
        }
        let needs_suffix = plain_scope.need_suffixes(client, &scopes).await?;
        Ok(InboxBatch {
            client,
            records,
            events,
            needs_suffix,
        })
    }

    pub fn records(&self) -> &[&ConsumerRecord] {
        self.records
    }

    /// Claims the events, and reads the facts about them. It assumes that all ids are new, which takes
    /// one round trip, and corrects the claim if one is not.
    pub async fn claim(&self, partition: i32) -> Result<InboxFacts, StoreError> {
        let client = self.client;
        // An event has up to three names. `assumed` has, by offset, the longer names that are claimed.
        // `unused_names` has each event's other names, under which it may have been stored before.
        let mut assumed = HashMap::new();
        let mut unused_names = Vec::new();
        for (at, event) in self.events.iter().enumerate() {
            if self.needs_suffix[at] {
                assumed.extend(event.longer_name().map(|it| (self.records[at].offset, it)));
                unused_names.push(event.id.to_owned());
            } else {
                unused_names.extend(event.longer_name());
            }
            unused_names.extend(event.name_if_reused());
        }
        let names = self.names(&assumed);
        // The server runs them in this order, so the facts include a clean-up that preceded the claim.
        let insert = self.insert(partition, &names);
        let results = join3(
            insert,
            self.read_facts(partition, &names),
            find(client, &unused_names),
        )
        .await;
        let mut claimed = results.0?;
        let mut facts = results.1?;
        let under_unused_names = results.2?;
        // No earlier event has one of the names: neither in the inbox, nor as a dead letter, nor an unused one.
        let is_all_claimed = claimed.len() == names.len();
        if is_all_claimed && facts.with_letter.is_empty() && under_unused_names.is_empty() {
            facts.names = assumed;
            return Ok(facts);
        }

        // Some id was stored before, for the same event or for one of another scope or key.
        let ours = (self.records.iter()).filter(|it| claimed.contains(&it.offset));
        let ours: HashSet<_> = ours.map(|record| name_of(&assumed, record)).collect();
        let mut before = find(client, &possible_names(&self.events)).await?;
        // The rows that were just inserted are not earlier events. But a dead letter with such a name is an
        // earlier event, whose row the clean-up has removed from the inbox. `find` then has the dead letter's scope
        // and key.
        before.retain(|name, event| event.has_letter || !ours.contains(name.as_str()));
        self.assign_names(before, &mut facts);
        // If an event needs another name than the assumed one, the whole claim is made again.
        if facts.names != assumed {
            unclaim(client, &Vec::from_iter(ours)).await?;
            claimed = self.insert(partition, &self.names(&facts.names)).await?;
        }
        // `assign_names` has marked only what was stored before. The insert also shows repeats within this batch.
        let offsets = self.records.iter().map(|record| record.offset);
        facts.duplicates = offsets.filter(|it| !claimed.contains(it)).collect();
        Ok(facts)
    }

    /// Reads the facts without a claim. `None`: the fencing token has changed.
    pub async fn look_up(&self, ownership: &Ownership) -> Result<Option<InboxFacts>, StoreError> {
        let client = self.client;
        let names = possible_names(&self.events);
        // The inbox is read first, so the facts include a clean-up that has removed one of the events. They need no
        // names, because `find` returns the dead letters too.
        let facts = self.read_facts(ownership.partition, &[]);
        let looks_for_due = false;
        let owned = positions::verify(client, ownership, looks_for_due);
        let (stored, facts, owned) = join3(find(client, &names), facts, owned).await;
        let stored = stored?;
        let mut facts = facts?;
        let Some(row) = owned? else {
            return Ok(None);
        };
        facts.forgotten = facts.forgotten.max(row.try_get("forgotten")?);
        self.assign_names(stored, &mut facts);
        Ok(Some(facts))
    }

    async fn read_facts(&self, partition: i32, names: &[&str]) -> Result<InboxFacts, StoreError> {
        let kept_until = self.client.topic().kept_until(self.records);
        read_facts(self.client, partition, self.records, names, kept_until).await
    }

    /// Returns the offsets of the records whose names were free. Of two records with one name, only the first gets
    /// it. A name that only a dead letter has is free, and `with_letter` in the facts shows that case.
    async fn insert(&self, partition: i32, names: &[&str]) -> Result<HashSet<i64>, StoreError> {
        let consumer = &self.client.consumer().name;
        let offsets: Vec<_> = self.records.iter().map(|record| record.offset).collect();
        let times: Vec<_> = self.records.iter().map(|record| record.at).collect();
        let keys: Vec<_> = self.events.iter().map(|event| event.key_hash).collect();
        let scopes: Vec<_> = self.events.iter().map(|event| event.scope).collect();
        let claim = statement!(
            "inbox/claim",
            consumer,
            partition,
            names,
            offsets,
            times,
            keys,
            scopes
        );
        let rows = self.client.query(claim).await?;
        self.client.count_events(rows.len());
        rows.iter().map(|row| Ok(row.try_get("offset")?)).collect()
    }

    /// Fills in the records' names, and which of them are in the inbox, have a dead letter or reuse an id.
    /// Warns of a duplicate with another key, which only a uuid can be.
    fn assign_names(&self, mut stored: StoredEvents, facts: &mut InboxFacts) {
        let mut with_other_key = Vec::new();
        for (at, (record, event)) in self.records.iter().zip(&self.events).enumerate() {
            // An event gets its longer name if another event has its id, if it is already stored under that name,
            // or if its id is free and it `needs_suffix`.
            let longer = longer_name_if_needed(event, self.needs_suffix[at], &stored);
            if longer.is_some() && longer == event.name_if_reused() {
                facts.with_reused_id.insert(record.offset);
            }
            facts.names.extend(longer.map(|name| (record.offset, name)));
            // A new name enters `stored`, so that later records of this batch find it taken. It is not in the
            // inbox yet, so a repeat within the batch is not marked as a duplicate here.
            let first = stored
                .entry(name_of(&facts.names, record).to_owned())
                .or_insert_with(|| StoredEvent::of(record, event.key_hash));
            if first.is_in_inbox {
                facts.duplicates.insert(record.offset);
            }
            // A missing key counts as equal to any.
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

    fn names<'b>(&'b self, longer_names: &'b HashMap<i64, String>) -> Vec<&'b str> {
        Vec::from_iter(self.records.iter().map(|it| name_of(longer_names, it)))
    }
}

/// Reads which of `names` have a dead letter, which keys of the records are held, and, from `kept_until` on, what the
/// inbox has forgotten.
pub async fn read_facts(
    client: &PipelinedClient,
    partition: i32,
    records: &[&ConsumerRecord],
    names: &[&str],
    kept_until: i64,
) -> Result<InboxFacts, StoreError> {
    let keyed = records
        .iter()
        .filter_map(|it| Some((it.key.as_deref()?, it.scope.as_deref())));
    let mut aggregates = Vec::from_iter(keyed);
    aggregates.sort_unstable();
    aggregates.dedup();
    let (keys, scopes): (Vec<_>, Vec<_>) = aggregates.into_iter().unzip();
    let consumer = &client.consumer().name;
    let read = statement!(
        "inbox/facts",
        consumer,
        partition,
        names,
        keys,
        scopes,
        kept_until
    );
    let rows = client.query(read).await?;
    let mut facts = facts_of(rows.first().context("no answer").map_err(StoreError)?)?;
    facts.rewound = client.rewound(partition);
    Ok(facts)
}

/// Returns the record's name, given the longer names by offset.
pub fn name_of<'a>(longer_names: &'a HashMap<i64, String>, record: &'a ConsumerRecord) -> &'a str {
    longer_names.get(&record.offset).unwrap_or(&record.event_id)
}

/// Returns each event's id, and the longer names that it can have.
pub fn possible_names(events: &[EventIdentity<'_>]) -> Vec<String> {
    let ids = events.iter().map(|event| event.id.to_owned());
    let longer = events.iter().filter_map(EventIdentity::longer_name);
    let reused = events.iter().filter_map(EventIdentity::name_if_reused);
    Vec::from_iter(ids.chain(longer).chain(reused))
}

/// Removes names from the inbox that this transaction has claimed.
pub async fn unclaim(client: &PipelinedClient, names: &[&str]) -> Result<(), StoreError> {
    let delete = statement!("inbox/unclaim", client.consumer().name, names);
    client.query(delete).await.map(drop)
}

/// Reads what the inbox and the dead letters have under these names.
pub async fn find(client: &PipelinedClient, names: &[String]) -> Result<StoredEvents, StoreError> {
    let mut events = HashMap::new();
    if names.is_empty() {
        return Ok(events);
    }
    // The statement joins its probes by name, so a name that occurs n times would return n × n rows.
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    let read = statement!("inbox/find", client.consumer().name, names);
    for row in client.query(read).await? {
        let event = StoredEvent {
            scope: row.try_get("scope")?,
            key_hash: row.try_get("key_hash")?,
            partition: row.try_get("partition")?,
            offset: row.try_get("offset")?,
            is_in_inbox: row.try_get("is_in_inbox")?,
            has_letter: row.try_get("has_letter")?,
        };
        events.insert(row.try_get("event_id")?, event);
    }
    Ok(events)
}

fn facts_of(row: &Row) -> Result<InboxFacts, StoreError> {
    // The arrays are parallel, with the key and scope of open dead letters. Both are NULL if no key is held.
    let keys: Option<Vec<Vec<u8>>> = row.try_get("held_keys")?;
    let scopes: Option<Vec<Option<String>>> = row.try_get("held_scopes")?;
    let mut held: HashMap<_, Vec<_>> = HashMap::new();
    for (key, scope) in keys.into_iter().flatten().zip(scopes.into_iter().flatten()) {
        held.entry(key).or_default().push(scope);
    }
    Ok(InboxFacts {
        // Both are times. The first is this partition's, or the newest of all once partitions were added and keys
        // have moved. The second is always the newest of all, for events without a key, which can be in any.
        // Both are NULL if all events are too recent to be forgotten.
        forgotten: row.try_get("forgotten")?,
        forgotten_anywhere: row.try_get("forgotten_anywhere")?,
        with_letter: HashSet::from_iter(row.try_get::<_, Vec<String>>("with_letter")?),
        held,
        ..InboxFacts::default()
    })
}
