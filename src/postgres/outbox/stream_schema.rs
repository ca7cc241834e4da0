//! Reads what the catalog says about the outbox tables, on the connection that will stream them.

use super::{columns, table::types};
use crate::{
    base::error::Failure,
    core::record::{catalogue::CatalogueTable, column_types::Types},
    postgres::{replication::session::ReplicationSession, slot::facts::SlotFacts},
};

/// Returns the current columns of the configured tables, and the base types of user-defined types.
pub async fn read(
    session: &mut ReplicationSession,
    facts: &SlotFacts,
) -> Result<(Vec<CatalogueTable>, Types), Failure> {
    let rows = session.query(&types()).await?;
    let types = Types::new(rows.iter().filter_map(|row| {
        let oid = |column: usize| row.get(column)?.as_deref()?.parse().ok();
        Some((oid(0)?, oid(1)?))
    }));
    let rows = session.query(&columns::query(facts)).await?;
    Ok((columns::tables(facts, &rows), types))
}
