//! The dead letters of a table whose name another table has taken.
//!
//! A backfill places dead letters among the rows by their values of `order_by`. The new table may count from 1 again, so such a
//! value is kept only where that table has the dead letter's own row. Dead letters without one come before all rows.

use std::collections::BTreeSet;

use tokio_postgres::{Client, Row, types::Type};
use tracing::debug;

use crate::{
    core::{
        dead_letter::reread::{EventsWithDeadLetter, KnownEvent, StandIn},
        record::row::OutboxRow,
        wal::{pgoutput::Tuple, position::PgTime},
    },
    postgres::{
        client::{error::explain, script::sql_file},
        outbox::reader::Reader,
    },
};

/// Dead letters of one statement.
const PAGE: i64 = 1000;

/// Takes the value of `order_by` from each dead letter whose row `new_table` does not show.
pub async fn forget_order(client: &Client, slot: &str, new_table: &Reader) -> anyhow::Result<()> {
    let outbox = new_table.table().name.to_string();
    let mut after = 0_i64;
    loop {
        let values = [
            (&slot as _, Type::TEXT),
            (&outbox as _, Type::TEXT),
            (&after as _, Type::INT8),
            (&PAGE as _, Type::INT8),
        ];
        let page = client
            .query_typed(sql_file!("dead_letters/ranked"), &values)
            .await
            .map_err(explain)?;
        let mut lacking: BTreeSet<i64> = page.iter().map(|row| row.get("id")).collect();
        let Some(&last) = lacking.last() else {
            return Ok(());
        };
        // The role may have no right on the table, or the column another type.
        if let Err(error) = remove_present(new_table, &page, &mut lacking).await {
            debug!("cannot look for the rows of dead letters in {outbox}: {error:#}");
        }
        let ids = Vec::from_iter(lacking);
        let unranked = client
            .query_typed(
                sql_file!("dead_letters/unrank"),
                &[(&ids, Type::INT8_ARRAY)],
            )
            .await;
        unranked.map_err(explain)?;
        after = last;
    }
}

/// Removes from `ids` the dead letters whose rows the table has, as a backfill would recognise them.
async fn remove_present(
    table: &Reader,
    letters: &[Row],
    ids: &mut BTreeSet<i64>,
) -> anyhow::Result<()> {
    let mut events = EventsWithDeadLetter::default();
    let mut values = Vec::new();
    for letter in letters {
        let order_by: &str = letter.try_get("order_by")?;
        let known = KnownEvent {
            left: StandIn::Open(letter.try_get("id")?),
            outbox: table.table().name.to_string().into(),
            order_by: Some(order_by.into()),
            record_ms: letter.try_get("record_ms")?,
            committed_at: PgTime::new(letter.try_get("committed_micros")?),
        };
        events.add(letter.try_get::<_, &str>("event")?.as_bytes(), known);
        values.push(order_by);
    }
    let on_row = |tuple: Vec<u8>| {
        let row = OutboxRow::new(table.shape(), Tuple::from_bytes(&tuple));
        if let Some(id) = row.ok().and_then(|row| events.of(&row)?.open()) {
            ids.remove(&id);
        }
        Ok(())
    };
    table.read_at(&values, on_row).await
}
