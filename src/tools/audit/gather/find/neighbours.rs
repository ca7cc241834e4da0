//! Reads the rows around an event's row. Their records show whether Kafka can have removed the event's own,
//! by the same comparison as in an audit.

use std::time::Instant;

use jiff::Timestamp;
use tokio::time::timeout_at;
use tracing::debug;

use super::{open_table, row::EventRow};
use crate::{
    core::{
        record::{event_time::own_time, row::OutboxRow},
        sink::kafka::partitioner::Partitioner,
        wal::{pgoutput::Tuple, position::PgTime},
    },
    postgres::outbox::{
        around::{Chosen, Side},
        audited::{self, RowFacts},
        read::RangeEnd,
    },
    tools::audit::{
        gather::{Database, address::AddressReader, events::EventBuilder},
        judge::{
            event::{Event, Identity, RowState, TopicIndex, digest},
            verdict::InSlot,
        },
    },
};

/// Only the event's topic is compared.
pub const ONLY_TOPIC: TopicIndex = 0;

const COMPARES_VALUES: bool = false;

const ROWS_ON_EACH_SIDE: usize = 5000;

/// Beyond those, only later rows of the event's key are kept, as one may be its tombstone.
const MOST_LATER_ROWS: usize = 1_000_000;

/// The comparison asks what the topic would show if the slot had confirmed all these rows.
const CONFIRMED: RowState = RowState::Slot(InSlot::Confirmed);

pub struct Neighbours {
    /// The events whose records are looked for, which have one key.
    pub wanted: Vec<Event>,
    /// The rows of their topic, including their own.
    pub events: Vec<Event>,
    /// The earliest time of these rows; `None` if one of them has no time.
    pub earliest_ms: Option<i64>,
    pub reach_end_of_table: bool,
}

impl Neighbours {
    pub fn may_have_later_row_of_key(&self, own: &Event) -> bool {
        let is_later = |it: &Event| it.key == own.key && it.row_order > own.row_order;
        own.key.is_some() && (!self.reach_end_of_table || self.events.iter().any(is_later))
    }
}

/// Reads around `oldest`, which is one of the `rows`, until `deadline`. Fewer rows only make the verdict less certain,
/// so a failed read is no error.
pub async fn read_neighbours(
    database: Database<'_>,
    rows: &[&EventRow],
    oldest: &EventRow,
    partitioner: Partitioner,
    deadline: Instant,
) -> anyhow::Result<Neighbours> {
    let mut builder = EventBuilder::new(&oldest.shape.mapping, partitioner, COMPARES_VALUES);
    let mut addresses = AddressReader::default();
    let mut wanted = Vec::new();
    for row in rows {
        let columns = OutboxRow::new(&row.shape, Tuple::from_bytes(&row.tuple))?;
        let address = addresses.read(&columns);
        let identity = Identity {
            id: digest(address.id.unwrap_or_default()),
            topic: ONLY_TOPIC,
            key: address.key.map(digest),
        };
        wanted.push(builder.build(&columns, &address, identity, row.facts, CONFIRMED));
    }
    let mut found = Neighbours {
        events: wanted.clone(),
        wanted,
        earliest_ms: rows.iter().map(|row| row.expected.time_ms).min().flatten(),
        reach_end_of_table: false,
    };
    let read = read_both_sides(database, oldest, builder, deadline, &mut found);
    if let Ok(Err(error)) = timeout_at(deadline.into(), read).await {
        debug!("cannot read the rows around the event: {error:#}");
    }
    Ok(found)
}

async fn read_both_sides(
    database: Database<'_>,
    own_row: &EventRow,
    mut builder: EventBuilder,
    deadline: Instant,
    found: &mut Neighbours,
) -> anyhow::Result<()> {
    let limit = deadline.saturating_duration_since(Instant::now());
    let table = &open_table(database.info, &own_row.shape.mapping, limit).await?;
    let Some(rows_with_id) = Chosen::event(table, &own_row.id_in_table).await? else {
        return Ok(());
    };
    let columns =
        audited::columns_and_facts(table, &database.config.postgres.slot, COMPARES_VALUES).await?;
    let own_key = own_row.expected.key.as_deref().map(digest);
    let now = PgTime::from(Timestamp::now());
    let mut addresses = AddressReader::default();
    for (side, most) in [
        (Side::Before, ROWS_ON_EACH_SIDE),
        (Side::After, MOST_LATER_ROWS),
    ] {
        let mut walk = rows_with_id.neighbours(table, side).await?;
        let mut rows = 0;
        while rows < most && !walk.is_done() {
            let rows_before = rows;
            let events_before = found.events.len();
            let clauses = format!("{} LIMIT {}", side.nearest_first(table), most - rows);
            let on_row = |tuple: Vec<u8>| {
                rows += 1;
                let row = OutboxRow::new(table.shape(), Tuple::from_bytes(&tuple))?;
                let address = addresses.read(&row);
                if address.topic == own_row.names.topic.as_deref()
                    && let Some(identity) = address.identity(ONLY_TOPIC)
                    && found.wanted.iter().all(|own| own.id != identity.id)
                    && (rows <= ROWS_ON_EACH_SIDE || (own_key.is_some() && identity.key == own_key))
                {
                    let facts = RowFacts::of(table, &tuple)?;
                    let event = builder.build(&row, &address, identity, facts, CONFIRMED);
                    found.events.push(event);
                    found.earliest_ms = found.earliest_ms.min(own_time(&row, now));
                }
                Ok(())
            };
            // A range that gave way to another session's lock comes again.
            if walk.copy(&columns, &clauses, on_row).await? == Some(RangeEnd::GaveWay) {
                rows = rows_before;
                found.events.truncate(events_before);
            }
        }
        found.reach_end_of_table = matches!(side, Side::After) && rows < most;
    }
    Ok(())
}
