//! Reads what each consumer of the configuration has stored about an event.

use super::{
    consumer_table::{self, InConsumerTable},
    facts::{EventFacts, PartitionOffset},
};
use crate::{
    config::{Consumer, consumer::BEFORE_TOPIC},
    consume::core::identity::{EventIdentity, key_hash, may_equal},
    postgres::admin::{
        consumers,
        inbox::{self, InboxEntry},
    },
    tools::audit::gather::Database,
};

/// What one consumer has of the event under one of its topics.
pub struct Inbox {
    /// The consumer's name, with the topic if it can have several.
    pub name: String,
    pub topic_or_queue: String,
    pub is_queue: bool,
    /// The consumer skips stale versions, and stores their ids as if it had applied them.
    pub skips_stale: bool,
    /// The consumer has started in this database. Otherwise it is new, or keeps its inbox in another one.
    pub has_started: bool,
    /// The consumer's position is beyond the event's record.
    pub has_passed: bool,
    pub stored: Option<InboxEntry>,
    /// `None`: its handler is not `table`, or it has not started.
    pub table: Option<InConsumerTable>,
}

impl Inbox {
    /// Returns where the consumer has read the event. A queue has no such place.
    pub fn location(&self) -> Option<PartitionOffset> {
        let stored = self.stored.as_ref().filter(|_| !self.is_queue)?;
        Some(PartitionOffset {
            partition: stored.partition,
            offset: stored.offset,
        })
    }
}

/// Looks for these spellings of the event's id at each consumer that may read it.
pub async fn read_inboxes(
    database: Database<'_>,
    facts: &EventFacts,
    spellings: &[String],
) -> anyhow::Result<Vec<Inbox>> {
    let mut inboxes = Vec::new();
    for consumer in &database.config.consumer {
        let is_queue = !consumer.queue.is_empty();
        let distinction = Distinction::of(facts, consumer);
        for topic_or_queue in subscriptions(database, consumer, facts.names().topic).await? {
            let name = if is_queue || topic_or_queue == consumer.topic {
                consumer.name.clone()
            } else {
                format!("{}{BEFORE_TOPIC}{topic_or_queue}", consumer.name)
            };
            // The position comes first: an event that is applied between the queries must not look skipped.
            let positions = consumers::positions(database.client, &name).await?;
            let has_passed = facts.location().is_some_and(|record| {
                let mut positions = positions.iter();
                positions
                    .any(|&(partition, next)| partition == record.partition && next > record.offset)
            });
            let has_started =
                !positions.is_empty() || !started_topics(database, consumer).await?.is_empty();
            let table = if has_started {
                consumer_table::read(database, consumer, &name, facts).await
            } else {
                None
            };
            inboxes.push(Inbox {
                stored: read_entry(database, &name, &distinction, spellings).await?,
                table,
                has_started,
                name,
                topic_or_queue,
                is_queue,
                skips_stale: !consumer.version.is_empty(),
                has_passed,
            });
        }
    }
    Ok(inboxes)
}

/// Returns the consumer's queue or topics. If the event's topic is known, other topics are left out.
async fn subscriptions(
    database: Database<'_>,
    consumer: &Consumer,
    topic_of_event: Option<String>,
) -> anyhow::Result<Vec<String>> {
    if !consumer.queue.is_empty() {
        return Ok(vec![consumer.queue.clone()]);
    }
    let mut topics = consumer.topics.clone();
    topics.extend((!consumer.topic.is_empty()).then(|| consumer.topic.clone()));
    if let Some(pattern) = consumer.pattern()? {
        let mut known = started_topics(database, consumer).await?;
        known.extend(topic_of_event.clone());
        topics.extend(known.into_iter().filter(|topic| pattern.is_match(topic)));
    }
    topics.retain(|topic| topic_of_event.as_ref().is_none_or(|own| own == topic));
    topics.sort();
    topics.dedup();
    Ok(topics)
}

/// Returns the topics for which a consumer of several has positions.
async fn started_topics(
    database: Database<'_>,
    consumer: &Consumer,
) -> anyhow::Result<Vec<String>> {
    let prefix = format!("{}{BEFORE_TOPIC}", consumer.name);
    consumers::topics(database.client, &prefix).await
}

/// What tells the event from others with its id: its scope and its key.
///
/// A consumer stores the first event under the id, such as `7`, and each other one under a longer name, such
/// as `7@@payment`. So all its names are looked up, and an entry under the id may be another event's.
struct Distinction {
    is_from_queue: bool,
    /// A table's dead letter can have a name with its version, which `names` cannot know.
    is_for_table: bool,
    /// The aggregate type. A queue's message may lack that, and then has its topic as scope.
    possible_scopes: Vec<String>,
    is_scope_known: bool,
    key_hash: Option<i32>,
}

impl Distinction {
    fn of(facts: &EventFacts, consumer: &Consumer) -> Distinction {
        let is_from_queue = !consumer.queue.is_empty();
        let row = facts.tables.row.as_ref();
        let of_row = row.and_then(|row| row.aggregate_type.clone());
        let aggregate_type = of_row.or_else(|| facts.record.as_ref()?.aggregate_type.clone());
        let topic = facts.names().topic.filter(|_| is_from_queue);
        // The row has the consumer's key, unless a schema encodes it or the consumer takes it from elsewhere.
        let with_key = row.filter(|row| consumer.key.is_empty() && !row.expected.is_key_encoded);
        let key_hash = with_key.and_then(|row| row.expected.key.as_deref().map(key_hash));
        Distinction {
            is_from_queue,
            is_for_table: consumer.table.is_some(),
            is_scope_known: aggregate_type.is_some() || (is_from_queue && row.is_some()),
            possible_scopes: aggregate_type.into_iter().chain(topic).collect(),
            key_hash,
        }
    }

    /// Returns the names under which the event may be stored, the longer ones first.
    fn names(&self, id: &str) -> Vec<String> {
        let scopes = self
            .possible_scopes
            .iter()
            .map(|scope| Some(scope.as_str()));
        let identities = scopes.chain([None]).map(|scope| EventIdentity {
            id,
            scope,
            key_hash: self.key_hash,
            is_from_queue: self.is_from_queue,
        });
        let longer_names = identities.flat_map(|it| [it.name_if_reused(), it.longer_name()]);
        longer_names.flatten().chain([id.to_owned()]).collect()
    }

    /// An entry is taken for this event unless it is known to differ. In a topic the key does not show that,
    /// because it may have changed since the event was applied.
    fn fits(&self, entry: &InboxEntry) -> bool {
        entry.scope.as_ref().is_none_or(|scope| {
            (!self.is_scope_known || self.possible_scopes.contains(scope))
                && (!self.is_from_queue || may_equal(entry.key_hash, self.key_hash))
        })
    }
}

async fn read_entry(
    database: Database<'_>,
    inbox: &str,
    event: &Distinction,
    spellings: &[String],
) -> anyhow::Result<Option<InboxEntry>> {
    let names = Vec::from_iter(spellings.iter().flat_map(|id| event.names(id)));
    // Entries come in the order of the names. In doubt, unresolved dead letters with this id come before
    // them, so that an event is not called applied because another one was.
    let with_any_dead_letter = event.key_hash.is_none() || event.is_for_table;
    let entries = inbox::entries(database.client, inbox, &names, with_any_dead_letter).await?;
    Ok(entries.into_iter().find(|entry| event.fits(entry)))
}
