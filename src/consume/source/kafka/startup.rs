//! Reads the facts for the plan of [`super::core::start`], and applies that plan to the stored positions.

use tokio::task::spawn_blocking;
use tokio_postgres::{Client, types::Type};
use tracing::warn;

use super::topics;
use crate::{
    base::error::Exit,
    config::consumer::From,
    consume::{
        consumer::Consumer,
        core::start::{
            MissingEvents, OffsetGap, StartAttempts, StartFacts, StartPlan, StoredPosition,
            StoredPositions, TopicFacts,
        },
        store::first_start,
    },
    kafka::Factory,
    postgres::client::error::explain,
    stop,
};

/// Makes sure that there are positions, and that the topic has what comes next. With `accepts_gap` the consumer goes on without that.
pub async fn agree(
    client: &Client,
    kafka: &Factory,
    consumer: &Consumer,
    accepts_gap: bool,
    attempts: StartAttempts,
) -> anyhow::Result<()> {
    first_start::note(client, kafka, consumer, attempts).await?;
    let facts = read_facts(client, kafka, consumer).await;
    if consumer.from == From::Latest && facts.as_ref().is_err_and(topics::is_topic_missing) {
        first_start::note_missing_topic(client, consumer).await?;
    }
    let facts = facts?;
    // Only now: another member may have found the topic missing just before it was created.
    let beginning = first_start::note(client, kafka, consumer, attempts).await?;
    let topic = &facts.topic;
    match facts.plan(beginning, accepts_gap) {
        StartPlan::Resume => store_topic_id(client, consumer, topic).await,
        StartPlan::Begin(beginning) => {
            first_start::begin(client, kafka, consumer, topic, beginning).await
        }
        StartPlan::Stop(missing) => {
            store_truncations(client, consumer, &missing).await?;
            Err(stop_for(consumer, &missing))
        }
        StartPlan::Accept(missing, beginning) => {
            if let Some(beginning) = beginning {
                first_start::begin(client, kafka, consumer, topic, beginning).await?;
            }
            pass(client, consumer, topic, &missing.gaps, &missing.why).await
        }
        StartPlan::AskAgain => anyhow::bail!("the positions have changed during the start"),
    }
}

pub async fn read_facts(
    client: &Client,
    kafka: &Factory,
    consumer: &Consumer,
) -> anyhow::Result<StartFacts> {
    let before = read_positions(client, consumer).await?;
    let (kafka, name) = (kafka.clone(), consumer.topic.clone());
    let asks_group = before.is_empty() && consumer.from == From::Latest;
    let asked = spawn_blocking(move || {
        let topic = topics::query_topic(&kafka, &name)?;
        let has_offsets = asks_group && topics::has_offsets(&kafka, &name, &topic)?;
        anyhow::Ok((topic, has_offsets))
    });
    let (topic, has_group_offsets) = asked.await??;
    let after = read_positions(client, consumer).await?;
    Ok(StartFacts {
        before,
        topic,
        has_group_offsets,
        after,
    })
}

async fn read_positions(client: &Client, consumer: &Consumer) -> anyhow::Result<StoredPositions> {
    let text = "SELECT partition, next_offset, topic_id, topic, has_gap, gaps_accepted::bigint FROM walpost.consumer_position WHERE consumer = $1";
    let values = [(&consumer.name as _, Type::TEXT)];
    let mut positions = StoredPositions::new();
    for row in client.query_typed(text, &values).await.map_err(explain)? {
        let topic: String = row.try_get("topic")?;
        if topic != consumer.topic {
            let (name, mine) = (&consumer.name, &consumer.topic);
            let why = format!("consumer {name} belongs to topic {topic}");
            return Err(stop!(
                Exit::Usage,
                "{why}: give the one of topic {mine} another name"
            )
            .into());
        }
        let stored = StoredPosition {
            position: row.try_get("next_offset")?,
            topic_id: row.try_get("topic_id")?,
            has_gap: row.try_get("has_gap")?,
            gaps_accepted: row.try_get("gaps_accepted")?,
        };
        positions.insert(row.try_get("partition")?, stored);
    }
    Ok(positions)
}

/// Returns the error that ends the process.
pub fn stop_for(consumer: &Consumer, missing: &MissingEvents) -> anyhow::Error {
    topics::missing(consumer, &missing.why, missing.remedy)
}

/// Records which partitions end before their positions.
pub async fn store_truncations(
    client: &Client,
    consumer: &Consumer,
    missing: &MissingEvents,
) -> anyhow::Result<()> {
    let text = "UPDATE walpost.consumer_position SET has_gap = true WHERE consumer = $1 AND partition = $2 AND gaps_accepted = $3 RETURNING 1";
    for gap in &missing.gaps {
        let Some(accepted) = gap.truncated_after else {
            continue;
        };
        let values = [
            (&consumer.name as _, Type::TEXT),
            (&gap.partition as _, Type::INT4),
            (&accepted as _, Type::INT8),
        ];
        let stored = client.query_typed(text, &values).await.map_err(explain)?;
        anyhow::ensure!(
            !stored.is_empty(),
            "a gap was accepted during the comparison"
        );
    }
    Ok(())
}

/// Fills in the id where it is missing: in added partitions, and if Kafka had none at the first start.
async fn store_topic_id(
    client: &Client,
    consumer: &Consumer,
    topic: &TopicFacts,
) -> anyhow::Result<()> {
    let text = "UPDATE walpost.consumer_position SET topic_id = $2 WHERE consumer = $1 AND topic_id IS NULL AND $2 IS NOT NULL";
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&topic.id as _, Type::TEXT),
    ];
    client.query_typed(text, &values).await.map_err(explain)?;
    Ok(())
}

/// Moves positions to the end of their gaps, unless somebody else has moved them. An owner that still has such a partition finds
/// another token. An event without an id is known by its place in the topic. A recreated topic has other events there, so the old ones
/// get another name. Only the owner of a partition runs its letters, so those of a partition that is gone move to partition 0.
const PASS: &str = r#"WITH gap AS MATERIALIZED (
      SELECT p.partition, g.beginning, g.is_recreated, '@' || pg_catalog.to_hex($4) AS suffix
      FROM walpost.consumer_position p
        JOIN ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($7), pg_catalog.unnest($8)) AS g (partition, beginning, is_recreated, position) USING (partition)
      WHERE p.consumer = $1 AND (p.next_offset = g.position OR p.has_gap OR p.topic_id IS DISTINCT FROM $6) FOR UPDATE OF p
    ), moved AS (
      UPDATE walpost.consumer_position p SET next_offset = g.beginning, token = $4, topic_id = $6, updated_at = pg_catalog.clock_timestamp(),
        has_gap = false, gaps_accepted = p.gaps_accepted + 1,
        added_at = CASE WHEN p.topic_id <> $6 THEN pg_catalog.clock_timestamp() ELSE p.added_at END
      FROM gap g WHERE p.consumer = $1 AND p.partition = g.partition
    ), claims AS (
      UPDATE walpost.inbox i SET event_id = i.event_id || g.suffix FROM gap g
      WHERE i.consumer = $1 AND i.partition = g.partition AND g.is_recreated AND i.event_id = i.partition || '/' || i."offset"
    ), letters AS (
      UPDATE walpost.consumer_dead_letter d SET partition = CASE WHEN d.partition < $9 THEN d.partition ELSE 0 END,
        event_id = d.event_id || CASE WHEN d.event_id = d.partition || '/' || d."offset" THEN g.suffix ELSE '' END
      FROM gap g WHERE d.consumer = $1 AND d.partition = g.partition AND (g.is_recreated OR d.partition >= $9)
    )
    INSERT INTO walpost.audit_log (verb, detail) VALUES ('accept-gap', pg_catalog.jsonb_build_object('consumer', $1, 'gap', $5))"#;

async fn pass(
    client: &Client,
    consumer: &Consumer,
    topic: &TopicFacts,
    gaps: &[OffsetGap],
    whys: &str,
) -> anyhow::Result<()> {
    let partitions: Vec<_> = gaps.iter().map(|gap| gap.partition).collect();
    let beginnings: Vec<_> = gaps.iter().map(|gap| gap.beginning).collect();
    let positions: Vec<_> = gaps.iter().map(|gap| gap.position).collect();
    let recreated: Vec<_> = gaps.iter().map(|gap| gap.is_recreated).collect();
    let token: i64 = rand::random();
    let count = topic.partitions.len() as i64;
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&partitions as _, Type::INT4_ARRAY),
        (&beginnings as _, Type::INT8_ARRAY),
        (&token as _, Type::INT8),
        (&whys as _, Type::TEXT),
        (&topic.id as _, Type::TEXT),
        (&recreated as _, Type::BOOL_ARRAY),
        (&positions as _, Type::INT8_ARRAY),
        (&count as _, Type::INT8),
    ];
    client.query_typed(PASS, &values).await.map_err(explain)?;
    warn!("gap accepted: {whys}");
    Ok(())
}
