//! Asks what each consumer of the configuration has done with an event.

use super::facts::{EventFacts, PartitionOffset};
use crate::{
    base::table_name::TableName,
    config::{Consumer, consumer::BEFORE_TOPIC},
    consume::{
        consumer::{TableMode, Target},
        core::{
            ConsumerRecord, RepeatGuard,
            effect::{Effect, EventEvidence, LaterRecords, effect, effect_without_place},
            identity::{is_uuid, may_equal},
            trace::{KeyInTable, NamedEntry, StoredLetter, Trace},
        },
        event::EventParser,
        store::{history::History, table::lookup},
    },
    postgres::admin::consumers,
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
    pub stored: Option<NamedEntry>,
    pub letter: Option<StoredLetter>,
    /// `None`: the database shows nothing of the event, and its record is not at hand or not reached.
    pub effect: Option<Effect>,
    /// `None`: its handler is not `table`, it has not started, or the event has a dead letter.
    pub table: Option<InConsumerTable>,
}

pub struct InConsumerTable {
    pub table: TableName,
    pub mode: TableMode,
    /// The error says why the table was not searched.
    pub found: Result<KeyInTable, String>,
}

impl Inbox {
    /// Returns where the consumer has read the event. A queue has no such place.
    pub fn location(&self) -> Option<PartitionOffset> {
        let row = self.stored.as_ref().and_then(|it| it.row);
        let record = (row.map(|it| it.record)).or(self.letter.map(|it| it.record))?;
        (!self.is_queue).then_some(PartitionOffset {
            partition: record.partition,
            offset: record.offset,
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
    for section in &database.config.consumer {
        for source in subscriptions(database, section, facts.names().topic).await? {
            inboxes.push(read_inbox(database, section, source, facts, spellings).await?);
        }
    }
    Ok(inboxes)
}

async fn read_inbox(
    database: Database<'_>,
    section: &Consumer,
    topic_or_queue: String,
    facts: &EventFacts,
    spellings: &[String],
) -> anyhow::Result<Inbox> {
    let is_queue = !section.queue.is_empty();
    let name = if is_queue || topic_or_queue == section.topic {
        section.name.clone()
    } else {
        format!("{}{BEFORE_TOPIC}{topic_or_queue}", section.name)
    };
    let history = History {
        client: database.client,
        consumer: &name,
        is_queue,
    };
    let progress = history.progress().await?;
    let has_started =
        !progress.partitions.is_empty() || !started_topics(database, section).await?.is_empty();
    let whole = read_record(database, section, facts).await;
    let is_whole = whole.is_some();
    let records = whole.map_or_else(|| sketch_records(section, facts, spellings), |it| vec![it]);
    let records = Vec::from_iter(&records);
    let mut traces = history.traces(&records, None).await?;
    let is_stored = |it: &Trace| it.entry.is_some() || it.own_letter.is_some();
    let at = traces.iter().position(is_stored).unwrap_or_default();
    let (record, mut trace) = (records[at], traces.swap_remove(at));
    if !is_whole && (record.key.is_none() || section.table.is_some()) {
        // In doubt a dead letter comes first, so that an event is not called applied because another one was.
        let fits = |entry: &NamedEntry| {
            (records.iter()).any(|it| may_equal(it.scope.as_ref(), entry.scope.as_ref()))
        };
        let letters = history.unresolved_with_id(spellings).await?;
        trace.entry = letters.into_iter().find(fits).or(trace.entry);
    }
    let mut table = None;
    if has_started && trace.unresolved().is_none() {
        table = read_table(history, section, record).await;
        trace.table = table.as_ref().and_then(|it| it.found.clone().ok());
    }
    let has_passed =
        (facts.location()).is_some_and(|it| progress.passed(it.partition).next > it.offset);
    let effect = if is_whole && has_passed {
        Some(effect(&EventEvidence {
            record,
            later: LaterRecords::default(),
            has_entry_at_place: false,
            trace: &trace,
            progress: &progress,
            kept_since_ms: 0,
            table_scope: None,
        }))
    } else {
        effect_without_place(record, &trace)
    };
    Ok(Inbox {
        letter: trace.letter(),
        stored: trace.entry,
        effect,
        table,
        has_started,
        name,
        topic_or_queue,
        is_queue,
        skips_stale: !section.version.is_empty(),
        has_passed,
    })
}

/// Returns the event's record as the consumer reads it.
async fn read_record(
    database: Database<'_>,
    section: &Consumer,
    facts: &EventFacts,
) -> Option<ConsumerRecord> {
    let record = facts.record.as_ref()?;
    let is_queue = false;
    let mut parser = EventParser::new(database.config, section, is_queue);
    if let Some(decoder) = &mut parser.decoder {
        decoder.set_topic(&record.topic);
    }
    let mut event = parser.parse_kafka_record((*record.content).clone());
    (!parser.is_encoded(&event) || parser.decode(&mut event).await.is_ok()).then_some(event)
}

/// Returns what the event's record may have been, with only its id and what its row shows. There is at least one.
fn sketch_records(
    section: &Consumer,
    facts: &EventFacts,
    spellings: &[String],
) -> Vec<ConsumerRecord> {
    let row = facts.tables.row.as_ref();
    let of_row = row.and_then(|row| row.aggregate_type.clone());
    let aggregate_type = of_row.or_else(|| facts.record.as_ref()?.aggregate_type.clone());
    // A queue's message may lack the aggregate type, and then has its topic as scope.
    let is_queue = !section.queue.is_empty();
    let topic = facts.names().topic.filter(|_| is_queue);
    let mut scopes = Vec::from_iter(aggregate_type.iter().cloned().chain(topic).map(Some));
    if scopes.is_empty() || aggregate_type.is_none() && row.is_none() {
        scopes.push(None);
    }
    // The row has the consumer's key, unless a schema encodes it or the consumer takes it from elsewhere.
    let with_key = row.filter(|row| section.key.is_empty() && !row.expected.is_key_encoded);
    let appends = section.table.is_some() && section.version.is_empty();
    let sketch = |id: &String, scope: &Option<String>| ConsumerRecord {
        // No record has this offset.
        offset: -1,
        event_id: id.clone(),
        key: with_key.and_then(|row| row.expected.key.clone()),
        scope: scope.clone(),
        guard: if appends && is_uuid(id) {
            RepeatGuard::RowId
        } else {
            RepeatGuard::Inbox
        },
        ..ConsumerRecord::default()
    };
    let all = spellings.iter();
    Vec::from_iter(all.flat_map(|id| scopes.iter().map(|scope| sketch(id, scope))))
}

/// Returns `None` for another handler than `table`.
async fn read_table(
    history: History<'_>,
    section: &Consumer,
    record: &ConsumerRecord,
) -> Option<InConsumerTable> {
    let Target::Table(target) = Target::of(section) else {
        return None;
    };
    let found = lookup::find(history.client, history.consumer, &target, record).await;
    Some(InConsumerTable {
        table: target.name.clone(),
        mode: target.mode,
        found: found.map_err(|error| format!("{error:#}")),
    })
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
