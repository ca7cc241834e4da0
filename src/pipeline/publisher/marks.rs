//! Refuses a harmful `mark_sent` before the publisher first takes the slot over.

use std::time::Duration;

use anyhow::anyhow;
use tokio::time::timeout;

use super::slot::SlotKeeper;
use crate::{
    base::error::Failure,
    postgres::outbox::{
        harmful_marks::{self, Scope},
        reader::Reader,
    },
};

/// The server ends each statement after this, as it must if a migration has locked the table.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// A server that stays silent for so long about one table is gone.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Does not connect unless a table has that key.
pub async fn refuse_harmful(slot: &SlotKeeper) -> Result<(), Failure> {
    let marked = Vec::from_iter(slot.mappings().iter().filter(|it| it.mark_sent.is_some()));
    if marked.is_empty() {
        return Ok(());
    }
    let client = Reader::connect(slot.info(), &slot.application_name()).await;
    let client = client.map_err(Failure::Transient)?;
    for mapping in marked {
        let find = async {
            let reader = Reader::describe_on(client.clone(), slot.info(), mapping).await?;
            reader.limit_time(STATEMENT_TIMEOUT).await?;
            harmful_marks::find(&reader.giving_up(true), Scope::Publisher).await
        };
        let found = timeout(ANSWER_TIMEOUT, find).await;
        let found = found.unwrap_or_else(|_| Err(anyhow!("PostgreSQL does not answer")));
        let refusals = found.map_err(|error| {
            Failure::Transient(error.context(format!("check `mark_sent` of {}", mapping.table)))
        })?;
        if let Some(refusal) = refusals.into_iter().next() {
            return Err(refusal.into());
        }
    }
    Ok(())
}
