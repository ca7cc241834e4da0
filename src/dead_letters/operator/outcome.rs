//! Reads what bears on the outcome of an action: resends, held events, and whether a process runs.

use std::collections::HashMap;

use serde::Serialize;
use tokio_postgres::{Error, types::Type};

use super::{
    Operator,
    owner::{DeadLetterOwner, statement_for},
};
use crate::{
    core::dead_letter::state::Status, dead_letters::store::Values,
    postgres::client::script::sql_file,
};

/// A request to resend an event, and the event's own dead letter.
#[derive(Clone, Copy, Debug)]
pub struct Resend {
    pub request: i64,
    pub request_status: Status,
    pub original: i64,
    pub original_status: Status,
    /// The original's topic was invalid, missing or denied.
    pub had_unusable_topic: bool,
}

/// Returns the resends in which one of these dead letters is the request or the original.
pub async fn resends(operator: Operator<'_>, ids: &[i64]) -> Result<Vec<Resend>, Error> {
    let Operator { client, owner, .. } = operator;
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
            had_unusable_topic: row.try_get("had_unusable_topic")?,
        });
    }
    Ok(resends)
}

/// Counts the events that wait behind each of these dead letters.
pub async fn held_behind(operator: Operator<'_>, ids: &[i64]) -> Result<HashMap<i64, i64>, Error> {
    let Operator { client, owner, .. } = operator;
    let text = statement_for!(owner, "count_held_behind");
    let values: Values = &[(&owner.name(), Type::TEXT), (&ids, Type::INT8_ARRAY)];
    let rows = client.query_typed(text, values).await?;
    let count = |row: &tokio_postgres::Row| Ok((row.try_get("id")?, row.try_get("count")?));
    rows.iter().map(count).collect()
}

/// A held dead letter, and the one that holds its key.
#[derive(Serialize)]
pub struct HeldEvent {
    id: i64,
    held_behind: i64,
}

/// Returns the owner's held events, or `None` if they are more than `most`.
pub async fn held_events(
    operator: Operator<'_>,
    most: u32,
) -> Result<Option<Vec<HeldEvent>>, Error> {
    let Operator { client, owner, .. } = operator;
    let limit = i64::from(most) + 1;
    let values: Values = &[(&owner.name(), Type::TEXT), (&limit, Type::INT8)];
    let text = statement_for!(owner, "held");
    let rows = client.query_typed(text, values).await?;
    if rows.len() > most as usize {
        return Ok(None);
    }
    let event = |row: &tokio_postgres::Row| {
        Ok(HeldEvent {
            id: row.try_get("id")?,
            held_behind: row.try_get("held_behind")?,
        })
    };
    rows.iter().map(event).collect::<Result<_, _>>().map(Some)
}

/// Returns whether a publisher has the slot, or a process runs the consumer.
pub async fn is_read(operator: Operator<'_>) -> Result<bool, Error> {
    let Operator { client, owner, .. } = operator;
    let text = match owner {
        DeadLetterOwner::Slot(_) => sql_file!("dead_letters/operator/has_publisher"),
        DeadLetterOwner::Consumer(_) => sql_file!("dead_letters/operator/has_consumer_process"),
    };
    let values = [(&owner.name() as _, Type::TEXT)];
    let rows = client.query_typed(text, &values).await?;
    Ok(!rows.is_empty())
}
