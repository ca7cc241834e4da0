//! Counts the *only copies*: the slot's unpublished events whose rows the tables lack.
//!
//! Each batch of events is counted in two steps. [`OnlyCopies::presume`] adds each event, and [`OnlyCopies::subtract_found_rows`]
//! takes back those whose rows the table has. So an event whose look-up fails or times out stays counted.
//!
//! An event *of a partition* has come under the name of a partition instead of the configured table's, so no publisher reads it.
//! Those are counted apart.

use std::collections::HashMap;

use super::OpenTable;
use crate::{
    base::table_name::TableName,
    core::wal::position::Lsn,
    postgres::{
        client::conninfo::ConnInfo,
        outbox::{presence::RowLookup, reader::Reader},
    },
    tools::{recover::decide::evidence::SlotEvidence, slot_copy::Row},
};

pub struct OnlyCopies {
    tables: HashMap<TableName, Queues>,
    /// The events below this LSN are published. A restart of the server can set the slot back to them.
    published_lsn: Lsn,
}

/// The events of one table that wait for their look-up.
struct Queues {
    reader: Reader,
    events: RowLookup,
    events_of_partitions: RowLookup,
}

impl OnlyCopies {
    pub fn new(opened: Vec<OpenTable>, published_lsn: Lsn) -> Self {
        let mut tables = HashMap::new();
        for OpenTable { reader, lookup } in opened {
            let queues = Queues {
                reader,
                events: lookup.clone(),
                events_of_partitions: lookup,
            };
            tables.insert(queues.reader.table().name.clone(), queues);
        }
        OnlyCopies {
            tables,
            published_lsn,
        }
    }

    /// Counts an event as an only copy, and queues it for the next look-up.
    pub fn presume(&mut self, event: &Row<'_>, evidence: &mut SlotEvidence) {
        let is_published = event.position.commit < self.published_lsn;
        let Some(queues) = self.tables.get_mut(&event.shape.mapping.table) else {
            // With `--accept-gap` no table is read. Any event that a publisher would get then keeps the slot from being dropped.
            if !event.is_of_partition {
                evidence.only_copies += 1;
            } else if !is_published {
                evidence.only_copies_of_partitions += 1;
            }
            return;
        };
        if is_published {
            return;
        }
        let index_of = |column: &str| event.column_index(column);
        if event.is_of_partition {
            evidence.only_copies_of_partitions += 1;
            queues.events_of_partitions.seek(event.tuple, index_of);
        } else {
            evidence.only_copies += 1;
            queues.events.seek(event.tuple, index_of);
        }
    }

    /// Looks up the queued events. One whose row is found is no only copy.
    pub async fn subtract_found_rows(
        &mut self,
        info: &ConnInfo,
        evidence: &mut SlotEvidence,
    ) -> anyhow::Result<()> {
        for queues in self.tables.values_mut() {
            let client = queues.reader.client();
            // A row that the configuration's `where` leaves out is not found, because no backfill reads it.
            let filter = queues.reader.shape().mapping.condition.as_deref();
            let rows = queues.events.look_up(client, info, filter).await?;
            evidence.only_copies -= rows.found;
            let rows = queues
                .events_of_partitions
                .look_up(client, info, None)
                .await?;
            evidence.only_copies_of_partitions -= rows.found;
        }
        Ok(())
    }
}
