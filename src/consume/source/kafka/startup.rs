//! Prepares the positions before a consumer joins its Kafka group. It reads the stored positions and the
//! topic's offsets, lets the core make a [`StartPlan`] of them, and carries that out.
//!
//! Afterwards the consumer has positions, and Kafka has the record at each. Otherwise events are missing,
//! and the process stops until it is started with `--accept-gap`.

pub mod former_group;

use anyhow::bail;
use tokio::task::spawn_blocking;
use tokio_postgres::Client;
use tracing::{info, warn};

use super::topics;
use crate::{
    config::{Config, consumer::From},
    consume::{
        consumer::Consumer,
        core::start::{
            GET_THE_HISTORY, MissingEvents, StartAttempts, StartFacts, StartPlan, StartPoint,
            TopicFacts,
        },
        store::{first_start, positions},
    },
    kafka::{Factory, TopicClient},
};

/// Returns the id of the topic that the positions fit. The caller tries again after a transient error. `attempts` says
/// when this process first tried, and whether a try has failed since.
pub async fn prepare_positions(
    client: &Client,
    config: &Config,
    topic_client: &TopicClient,
    kafka: &Factory,
    consumer: &Consumer,
    accepts_gap: bool,
    attempts: StartAttempts,
) -> anyhow::Result<Option<String>> {
    // The setting is always there. The record of the first attempt counts only for the same brokers and topic.
    let brokers = kafka.settings.get("bootstrap.servers").unwrap_or_default();
    // With `from = "latest"`, store the time of the first attempt before asking Kafka. If Kafka is down,
    // reading later begins at that time.
    first_start::record_attempt(client, consumer, brokers, attempts).await?;
    let facts = read_facts(client, topic_client, kafka, consumer).await;
    if consumer.from == From::Latest && facts.as_ref().is_err_and(topics::is_topic_missing) {
        // All records of a topic that is created later are new, so it will be read from its beginning.
        first_start::mark_topic_missing(client, consumer).await?;
    }
    let facts = facts?;
    // The call is repeated for its result, as another member may meanwhile have found the topic missing. `start` is
    // where a consumer without positions begins: at the first record, at the end, or at the recorded time. It is
    // `None` with `from = "latest"` once positions exist, and the plan then needs none.
    let start = first_start::record_attempt(client, consumer, brokers, attempts).await?;
    let topic = &facts.topic;
    match facts.plan(start, accepts_gap) {
        // The id reveals a recreated topic later. A position lacks it if its partition was added, or if the
        // brokers were too old for topic ids.
        StartPlan::Resume => {
            if facts.after.len() < topic.partitions.len() {
                former_group::warn_of_omissions(client, &consumer.name, topic).await;
            }
            positions::fill_topic_id(client, &consumer.name, topic).await
        }
        StartPlan::Begin(start) => {
            if consumer.from == From::Earliest {
                former_group::warn_of_repeats(client, kafka, consumer, topic).await;
                if let Some(loss) = topic.describe_lost_beginning(&consumer.name, &consumer.topic) {
                    warn!("{loss}: {GET_THE_HISTORY}");
                }
            }
            create_positions(client, config, kafka, consumer, topic, start).await
        }
        StartPlan::Stop(missing) => {
            // Store which partitions end before their positions, as that no longer shows once they grow.
            positions::mark_truncated(client, &consumer.name, &missing.gaps).await?;
            Err(refusal(consumer, &missing))
        }
        StartPlan::Accept(missing, start) => {
            // `start` is set if the database has no positions although the group has offsets.
            if let Some(start) = start {
                create_positions(client, config, kafka, consumer, topic, start).await?;
            }
            // This moves each position with a gap to the first record that Kafka has.
            positions::accept_gaps(client, &consumer.name, topic, &missing).await
        }
        // Another member has written the first positions between the two reads, or an operator has deleted them.
        StartPlan::AskAgain => bail!("the positions have changed during the start"),
    }?;
    Ok(facts.topic.id)
}

/// Returns the error that refuses a start.
pub fn refusal(consumer: &Consumer, missing: &MissingEvents) -> anyhow::Error {
    let mut remedy = missing.remedy.to_owned();
    // Without a gap the cause is a group that has offsets, and skipping is not the only way on.
    if missing.gaps.is_empty() {
        remedy = format!(
            "If walpost replaces that program, {}. {remedy}",
            former_group::STORE_OFFSETS
        );
    }
    positions::gap_error(consumer, &missing.why, &remedy)
}

/// Reads the positions both before and after it asks Kafka, because other members may move them. The plan compares
/// the earlier ones with the topic's end and the later ones with its beginning, so progress never looks like a gap.
pub async fn read_facts(
    client: &Client,
    topic_client: &TopicClient,
    kafka: &Factory,
    consumer: &Consumer,
) -> anyhow::Result<StartFacts> {
    let before = positions::read(client, consumer).await?;
    let (kafka, name) = (kafka.clone(), consumer.topic.clone());
    // If the group has offsets and the database has no positions, the topic was read before. Beginning at
    // its end could then skip events.
    let asks_group = before.is_empty() && consumer.from == From::Latest;
    let topic_client = topic_client.clone();
    let asked = spawn_blocking(move || {
        let topic = topics::query_topic(&topic_client, &name)?;
        let has_offsets = asks_group && topics::has_offsets(&kafka, &name, &topic)?;
        anyhow::Ok((topic, has_offsets))
    });
    let (topic, has_group_offsets) = asked.await??;
    let after = positions::read(client, consumer).await?;
    Ok(StartFacts {
        before,
        topic,
        has_group_offsets,
        after,
    })
}

/// Returns whether no event is missing by facts that Kafka gave earlier. Positions may have passed those ends since, so only
/// [`read_facts`] can prove a gap. `is_group_new`: the group is known to have no offsets.
pub async fn fits_earlier_facts(
    client: &Client,
    consumer: &Consumer,
    topic: TopicFacts,
    is_group_new: bool,
) -> anyhow::Result<bool> {
    let stored = positions::read(client, consumer).await?;
    let facts = StartFacts {
        has_group_offsets: stored.is_empty() && consumer.from == From::Latest && !is_group_new,
        before: stored.clone(),
        topic,
        after: stored,
    };
    Ok(facts.missing().is_none())
}

async fn create_positions(
    client: &Client,
    config: &Config,
    kafka: &Factory,
    consumer: &Consumer,
    topic: &TopicFacts,
    beginning: StartPoint,
) -> anyhow::Result<()> {
    let ranges = topic.partitions.clone();
    let offsets: Vec<_> = match beginning {
        StartPoint::First => ranges.iter().map(|range| range.beginning).collect(),
        StartPoint::End => ranges.iter().map(|range| range.end).collect(),
        StartPoint::Since(time) => {
            let mut scan = topics::open_scan(config, kafka.clone());
            let name = consumer.topic.clone();
            spawn_blocking(move || topics::offsets_since(&mut scan, &name, &ranges, time)).await??
        }
    };
    // This stores the positions, and removes the record of the first attempt.
    first_start::finish(client, consumer, topic, &offsets).await?;
    info!(consumer = consumer.name, from = ?consumer.from, ?beginning, partitions = offsets.len(), "first start");
    Ok(())
}
