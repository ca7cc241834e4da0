//! Searches the outbox tables, and their tables of delayed events, for an event's row.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use serde::Serialize;
use tokio::sync::OnceCell;
use tokio_postgres::types::Type;

use super::{connect, facts::EventNames, open_table_on, search::ExpectedRecord};
use crate::{
    base::table_name::TableName,
    config::{Delayed, mappings},
    core::{
        record::{event_time::own_time, mapping::Role, row::OutboxRow, shape::Shape},
        wal::{pgoutput::Tuple, position::PgTime},
    },
    postgres::outbox::{
        around::Chosen,
        audited::{self, RowFacts},
        delayed::{self, Scheduled},
        reader::Reader,
    },
    tools::audit::{
        gather::{
            Database,
            address::{AddressReader, CLOCK_SKEW_MS, printable, skew_ms},
            replay_scope::ReplayScope,
        },
        judge::event::{Digest, digest, required_key},
    },
};

#[derive(Default)]
pub struct InTables {
    pub row: Option<EventRow>,
    pub delayed: Option<DelayedRow>,
    /// Further tables that have an event with this id.
    pub others_with_id: Vec<TableName>,
    pub lacking_event: Vec<Reader>,
    /// Why a table could not be searched.
    pub failure: Option<anyhow::Error>,
}

impl InTables {
    /// Returns whether the tables without the event all have ids of type `uuid`.
    pub fn have_only_uuids(&self) -> bool {
        let has_uuids = |reader: &Reader| {
            let column = reader.shape().mapping.column(Role::EventId);
            column.and_then(|column| reader.table().base_type(column)) == Some(Type::UUID.oid())
        };
        !self.lacking_event.is_empty() && self.lacking_event.iter().all(has_uuids)
    }
}

pub struct DelayedRow {
    pub config: Delayed,
    pub event: Scheduled,
}

pub struct EventRow {
    pub names: EventNames,
    /// Dead letters have the id in this form. `names` has that of the record, which can differ.
    pub id_in_table: String,
    /// The table has another event with this id.
    pub shares_id: bool,
    pub aggregate_type: Option<String>,
    /// The value of `order_by`, if that holds whole numbers.
    pub number: Option<i64>,
    pub scope: ReplayScope,
    pub shown: ShownColumns,
    pub facts: RowFacts,
    pub expected: ExpectedRecord,
    pub shape: Arc<Shape>,
    pub tuple: Vec<u8>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ShownColumns {
    pub order_by: Option<String>,
    pub occurred_at: Option<Timestamp>,
    pub event_type: Option<String>,
}

/// Searches in the direction in which rows move, so that a delayed row that moves meanwhile is not missed.
pub async fn search_tables(
    database: Database<'_>,
    spellings: &[String],
    within: Duration,
) -> anyhow::Result<InTables> {
    let delayed = search_delayed(database, spellings).await;
    let mappings = mappings(database.config)?;
    let mut found = InTables::default();
    let shared = OnceCell::new();
    for mapping in &mappings {
        let search = async {
            let limit = within / mappings.len() as u32;
            let open = async || connect(database.info, limit).await.map(Arc::new);
            let client = shared.get_or_try_init(open).await?;
            let reader = open_table_on(client.clone(), database.info, mapping).await?;
            match read_row(&reader, &database.config.postgres.slot, spellings).await? {
                None => found.lacking_event.push(reader),
                Some(_) if found.row.is_some() => found.others_with_id.push(mapping.table.clone()),
                row => found.row = row,
            }
            Ok(())
        };
        let searched: anyhow::Result<()> = search.await;
        if let Err(error) = searched {
            let what = format!("cannot search table {}", mapping.table);
            found.failure.get_or_insert(error.context(what));
        }
    }
    match delayed {
        Ok(row) => found.delayed = row,
        Err(error) => found.failure = found.failure.or(Some(error)),
    }
    Ok(found)
}

/// A table that cannot be searched is an error unless another has the event.
async fn search_delayed(
    database: Database<'_>,
    spellings: &[String],
) -> anyhow::Result<Option<DelayedRow>> {
    let mut failure = None;
    for config in database.config.outbox.iter().filter_map(Delayed::of) {
        match delayed::find(database.client, &config, spellings).await {
            Ok(Some(event)) => return Ok(Some(DelayedRow { config, event })),
            Ok(None) => {}
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(None), Err)
}

async fn read_row(
    reader: &Reader,
    slot: &str,
    spellings: &[String],
) -> anyhow::Result<Option<EventRow>> {
    let Some(tuple) = audited::row_of(reader, slot, spellings).await? else {
        return Ok(None);
    };
    let mut row = EventRow::parse(reader, tuple)?;
    if let Some(rows) = Chosen::event(reader, &row.id_in_table).await? {
        row.shares_id = are_different_events(reader, &rows).await?;
    }
    Ok(Some(row))
}

impl EventRow {
    /// Takes a tuple of [`audited::columns_and_facts`]. It leaves `shares_id` false.
    pub fn parse(reader: &Reader, tuple: Vec<u8>) -> anyhow::Result<EventRow> {
        let shape = reader.shape();
        let row = OutboxRow::new(shape, Tuple::from_bytes(&tuple))?;
        let facts = RowFacts::of(reader, &tuple)?;
        let mut addresses = AddressReader::default();
        let address = addresses.read(&row);
        // A time in the future is not the record's.
        let now = PgTime::from(Timestamp::now());
        let time_ms = own_time(&row, now).filter(|time| *time < now.unix_millis());
        Ok(EventRow {
            names: EventNames::of(&shape.mapping.table, &address),
            id_in_table: id_in_table(&row),
            shares_id: false,
            aggregate_type: row.role(Role::AggregateType).ok().flatten().map(printable),
            number: facts.row_order.filter(|_| audited::is_numbered(reader)),
            scope: ReplayScope::of(&row, &address),
            shown: ShownColumns {
                order_by: row.order_by().map(printable),
                occurred_at: time_ms.and_then(|time| Timestamp::from_millisecond(time).ok()),
                event_type: row.role(Role::EventType).ok().flatten().map(printable),
            },
            facts,
            expected: ExpectedRecord {
                key: address.key.map(<[u8]>::to_vec),
                is_key_encoded: address.key.is_some() && shape.mapping.encodes_key(),
                partition: address.partition,
                time_ms,
                skew_ms: time_ms.map_or(CLOCK_SKEW_MS, |_| skew_ms(shape)),
            },
            shape: shape.clone(),
            tuple,
        })
    }

    /// Returns the key that another producer's record must have to count as this row's.
    pub fn required_key(&self) -> Option<Digest> {
        let key = self.expected.key.as_deref().map(digest);
        required_key(key, self.expected.is_key_encoded, self.facts.is_before_slot)
    }
}

fn id_in_table(row: &OutboxRow<'_>) -> String {
    String::from_utf8_lossy(row.event_id().unwrap_or_default()).into_owned()
}

/// Returns whether the rows of one event id are several events.
pub async fn are_different_events(reader: &Reader, rows: &Chosen) -> anyhow::Result<bool> {
    Ok(!shared_ids(reader, rows).await?.is_empty())
}

/// Returns the ids whose rows differ in topic or key. Rows that do not are one event: some libraries write a row
/// for each handler.
pub async fn shared_ids(reader: &Reader, rows: &Chosen) -> anyhow::Result<HashSet<String>> {
    let mut addresses = AddressReader::default();
    let mut first_of_id = HashMap::new();
    let mut shared = HashSet::new();
    let on_row = |tuple: Vec<u8>| {
        let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
        let address = addresses.read(&row);
        let topic_and_key = digest((address.topic, address.key));
        let first = first_of_id.entry(digest(row.event_id()));
        if *first.or_insert(topic_and_key) != topic_and_key {
            shared.insert(id_in_table(&row));
        }
        Ok(())
    };
    rows.read(reader, on_row).await?;
    Ok(shared)
}
