//! Reads what became of dead letters that an operator has replayed or resent, so that the command can
//! wait for the result and explain it. It changes nothing.

use std::collections::HashMap;

use tokio_postgres::{Client, Error, types::Type};

use super::owner::{DeadLetterOwner, statement_for};
use crate::{
    core::dead_letter::state::Status, dead_letters::store::Values,
    postgres::client::script::sql_file,
};

/// A dead letter that was sent, or that somebody else acted on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterOutcome {
    pub id: i64,
    pub status: String,
    pub error_text: Option<String>,
    /// No fault of the dead letter's: it is tried again soon.
    pub is_outage: bool,
    /// It stores a row's columns, because no record could be made of them.
    pub is_unmapped: bool,
    /// An operator's `resend` created it.
    pub is_resend: bool,
    /// Its event does not fit its schema.
    pub is_mismatch: bool,
    /// A consumer has resolved it without a call, because a higher version was applied.
    pub is_stale: bool,
}

/// Returns those of the dead letters that are no longer being sent.
pub async fn replay_outcomes(
    client: &Client,
    owner: &DeadLetterOwner,
    ids: &[i64],
) -> Result<Vec<DeadLetterOutcome>, Error> {
    let text = statement_for!(owner, "replay_results");
    let rows = client
        .query_typed(text, &[(&ids, Type::INT8_ARRAY)])
        .await?;
    let outcomes = rows.iter().map(|row| {
        Ok(DeadLetterOutcome {
            id: row.try_get("id")?,
            status: row.try_get("status")?,
            error_text: row.try_get("error_text")?,
            is_outage: row.try_get("is_outage")?,
            is_unmapped: row.try_get("is_unmapped")?,
            is_resend: row.try_get("is_resend")?,
            is_mismatch: row.try_get("is_mismatch")?,
            is_stale: row.try_get("is_stale")?,
        })
    });
    outcomes.collect()
}

/// A request to resend an event, and the event's own dead letter.
#[derive(Clone, Copy, Debug)]
pub struct Resend {
    pub request: i64,
    pub request_status: Status,
    pub original: i64,
    pub original_status: Status,
}

/// Returns the resends in which one of these dead letters is the request or the original.
pub async fn resends(
    client: &Client,
    owner: &DeadLetterOwner,
    ids: &[i64],
) -> Result<Vec<Resend>, Error> {
    if owner.consumer().is_some() {
        return Ok(Vec::new());
    }
    let text = sql_file!("dead_letters/operator/resends");
    let values: Values = &[(&owner.name(), Type::TEXT), (&ids, Type::INT8_ARRAY)];
    let mut resends = Vec::new();
    for row in client.query_typed(text, values).await? {
        resends.push(Resend {
            request: row.try_get("request")?,
            request_status: row.try_get("request_status")?,
            original: row.try_get("original")?,
            original_status: row.try_get("original_status")?,
        });
    }
    Ok(resends)
}

/// Sorts dead letters into the order of their events. Resends and unknown ids come last, and repeated ids once.
pub async fn in_event_order(client: &Client, ids: &[i64]) -> Result<Vec<i64>, Error> {
    let text = sql_file!("dead_letters/operator/in_event_order");
    let rows = client
        .query_typed(text, &[(&ids, Type::INT8_ARRAY)])
        .await?;
    rows.iter().map(|row| row.try_get("id")).collect()
}

/// Counts the events that wait behind each of these dead letters.
pub async fn held_behind(
    client: &Client,
    owner: &DeadLetterOwner,
    ids: &[i64],
) -> Result<HashMap<i64, i64>, Error> {
    let text = statement_for!(owner, "count_held_behind");
    let values: Values = &[(&owner.name(), Type::TEXT), (&ids, Type::INT8_ARRAY)];
    let rows = client.query_typed(text, values).await?;
    let count = |row: &tokio_postgres::Row| Ok((row.try_get("id")?, row.try_get("count")?));
    rows.iter().map(count).collect()
}

/// Returns whether a publisher has the slot, or a process runs the consumer.
pub async fn is_read(client: &Client, owner: &DeadLetterOwner) -> Result<bool, Error> {
    let text = match owner {
        DeadLetterOwner::Slot(_) => sql_file!("dead_letters/operator/has_publisher"),
        DeadLetterOwner::Consumer(_) => sql_file!("dead_letters/operator/has_consumer_process"),
    };
    let values = [(&owner.name() as _, Type::TEXT)];
    let rows = client.query_typed(text, &values).await?;
    Ok(!rows.is_empty())
}
