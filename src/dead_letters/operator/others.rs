//! The other owners of a configuration. Publishers and consumers number their dead letters separately,
//! so an operator can mistake one for another. Owners that the role cannot read are skipped.

use tokio_postgres::{Error, types::Type};

use super::{Operator, count::query_if_allowed, owner::DeadLetterOwner};
use crate::{
    dead_letters::store::Values, os::terminal::quantity, postgres::client::script::sql_file,
};

const MOST_WARNINGS: usize = 10;

/// Returns a warning for each other owner that has open dead letters: with these ids, or else any.
pub async fn warn_of_other_owners(
    operator: Operator<'_>,
    ids: Option<&[i64]>,
) -> Result<Vec<String>, Error> {
    let Operator {
        client,
        config,
        owner,
        ..
    } = operator;
    let mut rows = Vec::new();
    if !config.outbox.is_empty() && owner.consumer().is_some() {
        let values: Values = &[
            (&ids, Type::INT8_ARRAY),
            (&config.postgres.slot, Type::TEXT),
        ];
        let text = sql_file!("dead_letters/operator/open_by_owner");
        rows.extend(query_if_allowed(client, text, values).await?);
    }
    if !config.consumer.is_empty() {
        let text = sql_file!("dead_letters/operator/consumer_open_by_owner");
        rows.extend(query_if_allowed(client, text, &[(&ids, Type::INT8_ARRAY)]).await?);
    }
    let mut warnings = Vec::new();
    for row in rows.iter().flatten() {
        let other = match row.try_get::<_, Option<String>>("consumer")? {
            Some(name) if config.consumer_of(&name).is_none() => continue,
            Some(name) => DeadLetterOwner::Consumer(name),
            None => DeadLetterOwner::Slot(config.postgres.slot.clone()),
        };
        if other == *owner || warnings.len() == MOST_WARNINGS {
            continue;
        }
        let count: i64 = row.try_get("count")?;
        let open = quantity(count.cast_unsigned(), "open dead letter");
        let shared: Option<&str> = row.try_get("ids")?;
        let which = shared.map_or("", |_| " with the same number");
        let list = other
            .command("list")
            .values(shared.unwrap_or_default().split_whitespace());
        warnings.push(format!(
            "this command is for {owner}, but {other} has {open}{which}: see `{list}`"
        ));
    }
    Ok(warnings)
}

/// Returns the consumer that gives this number to another event. Only a configuration without an
/// outbox counts, because all its other commands mean the consumers' numbers.
pub(super) async fn consumer_with_another_event(
    operator: Operator<'_>,
    id: i64,
    event_id: &str,
) -> Result<Option<DeadLetterOwner>, Error> {
    let config = operator.config;
    if !config.outbox.is_empty() {
        return Ok(None);
    }
    let text = sql_file!("dead_letters/operator/consumer_with_another_event");
    let values: Values = &[(&id, Type::INT8), (&event_id, Type::TEXT)];
    let rows = query_if_allowed(operator.client, text, values).await?;
    let row = rows.unwrap_or_default().pop();
    let name: Option<String> = row.map(|it| it.try_get("consumer")).transpose()?;
    let name = name.filter(|name| config.consumer_of(name).is_some());
    Ok(name.map(DeadLetterOwner::Consumer))
}
