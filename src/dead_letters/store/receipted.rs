//! Resolves the dead letters that Kafka's receipts name, before a stream with exactly-once delivery
//! begins. Kafka has them, so they must not be sent again. They are still open if their publisher ended
//! between its commit and the write of their outcome, or if the database has lost that write.

use tokio_postgres::{Client, types::Type};

use super::{Durability, StoreError, Values, begin};
use crate::{
    core::{dead_letter::messages::SlotOwner, receipt::Run},
    postgres::client::script::sql_file,
};

/// The runs of rows that one transaction resolves.
const PAGE: usize = 500;

/// Resolves the dead letters of the last runs, and removes those. Fails unless the epoch is ours,
/// also without a run.
pub async fn resolve_receipted(
    client: &mut Client,
    owner: &SlotOwner,
    runs: &mut Vec<Run>,
) -> Result<(), StoreError> {
    let page = runs.split_off(runs.len().saturating_sub(PAGE));
    let column = |of: fn(&Run) -> i64| page.iter().map(of).collect::<Vec<_>>();
    let commits: Vec<_> = page.iter().map(|run| run.commit.to_string()).collect();
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&column(|run| run.generation.into()), Type::INT8_ARRAY),
        (&commits, Type::TEXT_ARRAY),
        (&column(|run| run.committed_at.micros()), Type::INT8_ARRAY),
        (&column(|run| run.first.into()), Type::INT8_ARRAY),
        (&column(|run| run.last.into()), Type::INT8_ARRAY),
    ];
    // The slot waits until the stream has passed this commit, so the commit need not wait for a standby.
    let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
    let rows = transaction
        .query_typed(sql_file!("dead_letters/mark_receipted"), values)
        .await?;
    let ids: Vec<i64> = rows.iter().map(|row| row.get("id")).collect();
    transaction
        .execute_typed(
            sql_file!("dead_letters/resolve"),
            &[(&ids, Type::INT8_ARRAY)],
        )
        .await?;
    Ok(transaction.commit().await?)
}
