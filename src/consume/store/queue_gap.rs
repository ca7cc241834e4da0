//! A *queue gap* is what a deleted RabbitMQ queue has lost: its messages, and those that were published until
//! it was bound again. It is recorded in `walpost.consumer_position`, and stops the consumer until an
//! operator passes `--accept-gap`.

use jiff::Timestamp;
use tokio_postgres::Client;
use tracing::warn;

use super::statement::statement;
use crate::{
    base::{command_line, error::Exit, problem::Problem},
    consume::consumer::Consumer,
    stop,
};

/// RabbitMQ has said that the queue does not exist, or has ended a subscription because of that.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct QueueDeleted(pub Problem);

/// Records the gap, unless the queue was never read: such a queue may just not be created yet.
pub async fn record(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let record = statement!("queue/record_gap", consumer.name);
    record.execute(client).await
}

/// Returns the cause of the recorded gap and how its events are sent again, if there is one.
async fn find(client: &Client, consumer: &Consumer) -> anyhow::Result<Option<String>> {
    let read = statement!("queue/read_gap", consumer.name);
    let Some(row) = read.query(client).await?.pop() else {
        return Ok(None);
    };
    // This is shortly before the last settled event, as the queue may have had a backlog. It is NULL if no event
    // was settled, and the command then has a placeholder for the operator to fill in.
    let since: Option<i64> = row.try_get("since")?;
    let since = since.map(Timestamp::from_second).transpose()?;
    let since = since.map_or("TIME_OF_THE_FIRST_EVENT".into(), |at| at.to_string());
    Ok(Some(format!(
        "queue {} was deleted, with its messages and its bindings. Once it is created and bound again, \
         run {} with the publisher's configuration (if rows are backdated or lack \
         a time, select them by --from-seq instead)",
        consumer.topic,
        command_line::walpost("replay")
            .option("--from", since)
            .inline()
    )))
}

/// Returns the recorded gap with all steps of its repair, if there is one.
pub async fn describe(client: &Client, consumer: &Consumer) -> anyhow::Result<Option<String>> {
    let name = &consumer.name;
    Ok(find(client, consumer).await?.map(|gap| {
        let accept = command_line::walpost("consume")
            .value(name)
            .words("--accept-gap");
        format!("events of consumer {name} may be missing: {gap}. To go on: `{accept}`")
    }))
}

/// Returns an error that ends the process while a gap is recorded. A consumer has no slot, but it shares
/// `Exit::Slot` with the publisher: events may be missing, and an operator must act.
pub async fn check(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    match describe(client, consumer).await? {
        Some(gap) => Err(stop!(Exit::Slot, "{gap}").into()),
        None => Ok(()),
    }
}

/// Clears the recorded gap, if there is one, and writes the audit log.
pub async fn accept(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let Some(gap) = find(client, consumer).await? else {
        return Ok(());
    };
    let accept = statement!("queue/accept_gap", consumer.name, gap);
    accept.execute(client).await?;
    warn!("gap accepted: {gap}");
    Ok(())
}
