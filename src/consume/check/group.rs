//! The part of `walpost check` for a consumer's Kafka group: whether the login may join it, and whether
//! another program uses it. That shows as committed offsets beyond the positions in this database.

use rdkafka::error::KafkaResult;
use tokio_postgres::Client;

use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId},
    },
    config::{Config, consumer::From},
    consume::{
        consumer::Consumer,
        core::start::TopicFacts,
        source::kafka::{KAFKA_TIMEOUT, group_offsets, startup::former_group},
        store::{
            first_start,
            positions::{self, PartitionOffsets},
        },
    },
    kafka::{Tools, committed_offsets, may_join, reader::Reader},
};

/// `None`: access is denied. Otherwise the offsets, and whether the brokers confirmed the right to join.
pub type GroupAnswer = KafkaResult<Option<(PartitionOffsets, bool)>>;

/// Asks about the consumer's group, which has the consumer's name. Blocks.
pub fn ask(kafka: &Reader, consumer: &Consumer, topic: &TopicFacts) -> GroupAnswer {
    let partitions: Vec<_> = topic.partitions.iter().map(|ends| ends.partition).collect();
    let group = &consumer.name;
    match committed_offsets(kafka, group, &consumer.topic, &partitions, KAFKA_TIMEOUT) {
        Err(error) if group_offsets::is_denied(&error) => Ok(None),
        Err(error) => Err(error),
        // Reading the offsets needs only the right Describe, so the right to join is tested separately.
        // `may_join` returns `None` if the brokers do not say.
        Ok(offsets) => Ok(match may_join(kafka, group, KAFKA_TIMEOUT) {
            Some(false) => None,
            answer => Some((offsets, answer.is_some())),
        }),
    }
}

/// `client` is connected to the consumer's database, if that is ready. Returns whether the group is known to have no offsets.
pub async fn check(
    config: &Config,
    asked: &GroupAnswer,
    consumer: &Consumer,
    topic: &TopicFacts,
    client: Option<&Client>,
    findings: &mut Findings,
) -> bool {
    let (id, name) = ("consumer.group", &consumer.name);
    let is_new = matches!(asked, Ok(Some((offsets, _))) if offsets.is_empty());
    // `Tools` writes commands for Kafka's own tools. Only those that create a topic use this count.
    let broker_count = 0;
    match asked {
        Ok(Some((offsets, is_answered))) => {
            if *is_answered {
                findings.pass(id, name, format!("consumer {name}: it may join its group"));
            } else {
                let message = format!(
                    "consumer {name}: the brokers do not say whether it may join its group"
                );
                let allow = Tools::new(&config.kafka, broker_count).allow_group(name);
                findings.warn(id, name, message, &format!("if they use ACLs: `{allow}`"));
            }
            if let Some(client) = client {
                check_offsets(consumer, topic, offsets, client, findings).await;
            }
        }
        Ok(None) => {
            let message =
                format!("consumer {name}: Kafka denies this login the right Read on group {name}");
            let tools = Tools::new(&config.kafka, broker_count);
            // Without a configured user the command has a placeholder, and cannot be run as it is.
            let fix = Fix::steps(FixId::AllowGroup)
                .command(tools.allow_group(name))
                .runnable_if(tools.names_user());
            findings.fail(id, name, message, fix);
        }
        Err(error) => {
            let message =
                format!("consumer {name}: the coordinator of its group does not answer: {error}");
            let fix = "check again; if it stays, see that the brokers can create and lead topic __consumer_offsets (offsets.topic.replication.factor)";
            findings.warn(id, name, message, fix);
        }
    }
    is_new
}

/// Warns if the group's offsets are beyond the stored positions. walpost commits an offset only after it has stored
/// that position, so another reader has committed them, or the database was restored.
async fn check_offsets(
    consumer: &Consumer,
    topic: &TopicFacts,
    group: &PartitionOffsets,
    client: &Client,
    findings: &mut Findings,
) {
    let id = "consumer.name";
    let name = &consumer.name;
    if consumer.from == From::Earliest
        && let Some(repeats) = former_group::describe_repeats(name, topic, group)
        && positions::read(client, consumer)
            .await
            .is_ok_and(|it| it.is_empty())
    {
        let fix = format!(
            "if walpost replaces another program, {}. If that program stays, give each consumer a `name` of its own, or each gets only a \
             part of the events. A restored database needs the events again",
            former_group::STORE_OFFSETS
        );
        return findings.warn(id, name, repeats, &fix);
    }
    if let Ok(stored) = first_start::unstarted_positions(client, name).await
        && !stored.is_empty()
        && let Some(mismatches) = former_group::describe_mismatches(topic, &stored, group)
    {
        let message = format!("consumer {name} has not read anything yet: {mismatches}");
        let fix = "if walpost replaces another program, stop that, and store its CURRENT-OFFSET of each partition again; see \
            `walpost docs move`. If that program stays, give each consumer a `name` of its own";
        return findings.warn(id, name, message, fix);
    }
    match positions::behind_group(client, name, group).await {
        Ok(behind) if behind.is_empty() => {}
        Ok(behind) => {
            let message = format!(
                "consumer {name}: its group has read further in {} than this database. If a consumer of another database, \
                 or another program, uses group {name}, each gets only a part of the events",
                group_offsets::named(&behind)
            );
            let fix = "give each consumer a `name` of its own; not needed if this database was restored. If walpost replaces the other one, \
                store the offsets at which it has stopped, or its events can be applied again; see `walpost docs move`";
            findings.warn(id, name, message, fix);
        }
        Err(error) => findings.error(id, name, &error),
    }
}
