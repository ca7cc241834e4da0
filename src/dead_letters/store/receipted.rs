//! Resolves the dead letters that Kafka's receipts name. Their publisher ended between its commit
//! and the write of their outcome, or the database has lost that write.

use tokio_postgres::{Client, types::Type};

use super::{Commit, Refused, Values, begin, write::resolve};
use crate::{
    core::{
        dead_letter::{messages::Owner, state::Change},
        receipt::Run,
    },
    postgres::slot::letter_status::{OPEN, statement, target},
};

/// Runs of one transaction.
const PAGE: usize = 500;

/// Resolves the dead letters of the last runs, and removes those. Fails unless the epoch is ours,
/// also without a run.
pub async fn resolve_receipted(
    client: &mut Client,
    owner: &Owner,
    runs: &mut Vec<Run>,
) -> Result<(), Refused> {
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
    // OFFSET keeps the plan on one lookup in the index of positions for each run.
    let text = statement!(
        "UPDATE walpost.dead_letter SET status = {to} WHERE id = ANY (ARRAY(
           SELECT d.id FROM unnest($2, $3, $4, $5, $6) r (life, lsn, micros, first, last), LATERAL (
             SELECT id, committed_at FROM walpost.dead_letter WHERE slot = $1 AND life = r.life
               AND position_lsn = r.lsn::pg_catalog.pg_lsn AND position_ordinal BETWEEN r.first AND r.last OFFSET 0) d
           WHERE (extract(epoch FROM d.committed_at) * 1000000)::bigint - 946684800000000 = r.micros))
         AND ({OPEN}) IS TRUE RETURNING id",
        to = target(Change::Replay)
    );
    // The slot waits until the stream has passed this commit, so the commit need not wait for a standby.
    let transaction = begin(client, owner, Commit::Local).await?;
    let rows = transaction.query_typed(text, values).await?;
    let ids: Vec<i64> = rows.iter().map(|row| row.get("id")).collect();
    transaction
        .execute_typed(resolve(), &[(&ids, Type::INT8_ARRAY)])
        .await?;
    Ok(transaction.commit().await?)
}
