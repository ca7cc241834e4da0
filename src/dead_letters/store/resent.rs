//! Reads the table's rows of the resent events that a new stream is about to repeat. The WAL has only their
//! uncorrected rows, which must never be sent.

use std::time::{Duration, Instant};

use tokio_postgres::{Client, Error, Row, error::SqlState, types::Type};
use tracing::warn;

use super::{
    OutboxTables, Values,
    find::{in_table, is_of_table},
    position_of,
};
use crate::{
    core::{
        dead_letter::messages::{DeadLetterBody, ResentRow, SlotOwner},
        wal::position::Lsn,
    },
    postgres::client::script::sql_file,
};

/// No further row is read after this time, because the stream waits, or beyond these bytes.
const MAX_TIME: Duration = Duration::from_secs(10);
const MAX_BYTES: usize = 64 << 20;

pub struct ResentRowLoader {
    /// The events that are left. The newest is read first, because it is most likely the last of its key.
    events: Vec<Row>,
    rows: Vec<ResentRow>,
    bytes: usize,
    unread: usize,
    began: Instant,
}

impl ResentRowLoader {
    pub async fn begin(client: &Client, owner: &SlotOwner, confirmed: Lsn) -> Result<Self, Error> {
        let values: Values = &[
            (&owner.slot, Type::TEXT),
            (&owner.generation, Type::INT4),
            (&confirmed.to_string(), Type::TEXT),
        ];
        let text = sql_file!("dead_letters/load_resent");
        Ok(ResentRowLoader {
            events: client.query_typed(text, values).await?,
            rows: Vec::new(),
            bytes: 0,
            unread: 0,
            began: Instant::now(),
        })
    }

    pub fn is_done(&self) -> bool {
        self.events.is_empty() || self.bytes >= MAX_BYTES || self.began.elapsed() >= MAX_TIME
    }

    pub async fn read_next(
        &mut self,
        client: &Client,
        tables: OutboxTables<'_>,
    ) -> Result<(), Error> {
        let Some(event) = self.events.pop() else {
            return Ok(());
        };
        match read_row(client, tables, &event).await {
            Ok(Some(resent)) => {
                self.bytes += resent.row.tuple.len();
                self.rows.push(resent);
            }
            // A lock on one table must not keep the stream from starting, so it is waited for only until `MAX_TIME`.
            Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                self.events.push(event);
            }
            Err(error) if !is_of_table(&error) => return Err(error),
            Ok(None) | Err(_) => self.unread += 1,
        }
        Ok(())
    }

    pub fn finish(self) -> Vec<ResentRow> {
        let events = self.unread + self.events.len();
        if events > 0 {
            warn!(
                events,
                "the slot repeats the events around some that were resent, but not those, because their rows were not read \
                 from the table. An older event can remain the last record of their keys"
            );
        }
        self.rows
    }
}

/// Returns `None` if the table no longer has the event.
async fn read_row(
    client: &Client,
    OutboxTables { sources, info }: OutboxTables<'_>,
    event: &Row,
) -> Result<Option<ResentRow>, Error> {
    let outbox: String = event.try_get("outbox")?;
    let event_id: &str = event.try_get("event_id")?;
    if let Some(place) = position_of(event)?
        && let Some(source) = sources.iter().find(|source| source.outbox == outbox)
        && let Some(id_column) = &source.event_id
        && let Some(DeadLetterBody::Row { row, .. }) =
            in_table(client, info, source, id_column, event_id).await?
    {
        return Ok(Some(ResentRow {
            position: place.position,
            outbox,
            row,
        }));
    }
    Ok(None)
}
