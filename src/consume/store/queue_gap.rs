//! The gap that a deleted queue leaves: its messages, and those that were published until it was
//! bound again. It stops the consumer, as a gap in a topic does, until an operator accepts it.

use jiff::Timestamp;
use tokio_postgres::{Client, types::Type};
use tracing::warn;

use crate::{
    base::{command_line, error::Exit, problem::Problem},
    consume::consumer::Consumer,
    postgres::client::error::explain,
    stop,
};

/// RabbitMQ has said that the queue does not exist, or has ended a subscription because of that.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct QueueDeleted(pub Problem);

/// A queue that was never read may just not be created yet.
const RECORD: &str = "UPDATE walpost.consumer_position SET has_gap = true
    WHERE consumer = $1 AND (next_offset > 0 OR EXISTS (SELECT FROM walpost.consumer_subscription WHERE consumer = $1))";

/// The queue may have had a backlog, so the gap begins at the last settled event. The margin is for
/// transactions that committed out of order.
const SINCE: &str = "SELECT extract(epoch FROM coalesce((SELECT least(i.record_at, i.processed_at) FROM walpost.inbox i
        WHERE i.consumer = $1 AND i.partition = p.partition ORDER BY i.processed_at DESC LIMIT 1), p.forgotten) - interval '10 minutes')::bigint
    FROM walpost.consumer_position p WHERE p.consumer = $1 AND p.has_gap";

const ACCEPT: &str = "WITH accepted AS (
      UPDATE walpost.consumer_position SET has_gap = false, gaps_accepted = gaps_accepted + 1 WHERE consumer = $1 AND has_gap RETURNING 1)
    INSERT INTO walpost.audit_log (verb, detail) SELECT 'accept-gap', pg_catalog.jsonb_build_object('consumer', $1, 'gap', $2) FROM accepted";

/// Records the gap, unless the queue was never read.
pub async fn record(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let values = [(&consumer.name as _, Type::TEXT)];
    client.query_typed(RECORD, &values).await.map_err(explain)?;
    Ok(())
}

/// Returns the cause of the recorded gap and how its events are sent again, if there is one.
async fn find(client: &Client, consumer: &Consumer) -> anyhow::Result<Option<String>> {
    let values = [(&consumer.name as _, Type::TEXT)];
    let rows = client.query_typed(SINCE, &values).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let since: Option<i64> = row.try_get(0)?;
    let since = since.map(Timestamp::from_second).transpose()?;
    let since = since.map_or("TIME_OF_THE_FIRST_EVENT".into(), |at| at.to_string());
    Ok(Some(format!(
        "queue {} was deleted, with its messages and its bindings. Once it is created and bound again, \
         run `walpost replay --from {since}` with the publisher's configuration (if rows are backdated or lack \
         a time, select them by --from-seq instead)",
        consumer.topic
    )))
}

/// Returns the recorded gap with all steps of its repair, if there is one.
pub async fn describe(client: &Client, consumer: &Consumer) -> anyhow::Result<Option<String>> {
    let name = &consumer.name;
    Ok(find(client, consumer).await?.map(|gap| {
        let word = command_line::shell_word(name);
        let accept = command_line::walpost(&format!("consume {word} --accept-gap"));
        format!("events of consumer {name} may be missing: {gap}. To go on: `{accept}`")
    }))
}

/// Ends the process while a gap is recorded.
pub async fn check(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    match describe(client, consumer).await? {
        Some(gap) => Err(stop!(Exit::Slot, "{gap}").into()),
        None => Ok(()),
    }
}

pub async fn accept(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let Some(gap) = find(client, consumer).await? else {
        return Ok(());
    };
    let values = [(&consumer.name as _, Type::TEXT), (&gap as _, Type::TEXT)];
    client.query_typed(ACCEPT, &values).await.map_err(explain)?;
    warn!("gap accepted: {gap}");
    Ok(())
}
