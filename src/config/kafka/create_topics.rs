//! `[kafka.create_topics]`: what the topics that a publisher creates are like, and how many there may be.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{Properties, is_false};
use crate::{
    base::command_line::CommandLine,
    config::{Kafka, Problem, units},
};

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct CreateTopics {
    /// `None`: the controller's `num.partitions`.
    pub partitions: Option<i32>,
    /// `None`: see [`Self::replicas_on`].
    pub replicas: Option<i32>,
    /// Settings of the topic, such as `retention.ms`. Kafka validates them.
    #[serde(deserialize_with = "units::properties")]
    pub config: BTreeMap<String, String>,
    /// The most topics that one process creates, as their names come from rows. Further ones stay missing.
    pub limit: usize,
}

impl CreateTopics {
    /// The bounds of librdkafka's admin client.
    pub const MAX_PARTITIONS: i32 = 100_000;
    pub const MAX_REPLICAS: i32 = 10_000;

    /// Returns the replicas to request of a cluster with this many brokers, including stopped ones. `default` is a
    /// broker's `default.replication.factor`, if that could be read.
    ///
    /// `None` leaves the number to the controller, whose own default cannot be read and may be one.
    pub fn replicas_on(&self, brokers: usize, default: Option<i32>) -> Option<i32> {
        self.replicas
            .or(default.filter(|default| *default > 1))
            .or((brokers >= 3).then_some(3))
    }

    /// Returns the rules for the receipts' topic, given the number of brokers. Every event waits
    /// for that topic, so it does not get a default of one replica where three are possible.
    pub fn for_receipts(kafka: &Kafka, brokers: usize) -> Self {
        let configured = kafka.create_topics.clone().unwrap_or_default();
        let replicas = configured.replicas_on(brokers, None);
        let config = [
            ("cleanup.policy", "delete"),
            // Kafka's own defaults, which a cluster may have lowered.
            ("max.message.bytes", "1048588"),
            ("retention.ms", "604800000"),
        ];
        let in_sync = (replicas >= Some(3)).then_some(("min.insync.replicas", "2"));
        let config = config.into_iter().chain(in_sync);
        CreateTopics {
            partitions: Some(1),
            replicas,
            config: config
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            limit: 1,
        }
    }

    /// Appends the flags with which `kafka-topics.sh` creates such a topic.
    pub fn add_flags(&self, command: CommandLine) -> CommandLine {
        let command = command
            .option_if("--partitions", self.partitions)
            .option_if("--replication-factor", self.replicas);
        self.config.iter().fold(command, |command, (name, value)| {
            command.words("--config").quoted(format!("{name}={value}"))
        })
    }
}

impl Default for CreateTopics {
    fn default() -> Self {
        CreateTopics {
            partitions: None,
            replicas: None,
            config: BTreeMap::new(),
            limit: 100,
        }
    }
}

pub(super) fn check(kafka: &Kafka) -> Result<(), Problem> {
    let Some(rules) = &kafka.create_topics else {
        return Ok(());
    };
    for (key, value, most) in [
        ("partitions", rules.partitions, CreateTopics::MAX_PARTITIONS),
        ("replicas", rules.replicas, CreateTopics::MAX_REPLICAS),
    ] {
        if value.is_some_and(|value| !(1..=most).contains(&value)) {
            let why = format!("must be 1 to {most}; leave it out for the default");
            return Err(Problem::new(format!("kafka.create_topics.{key}"), why));
        }
    }
    if rules.limit == 0 {
        let why = "must be at least 1; to create no topics, remove the section";
        return Err(Problem::new("kafka.create_topics.limit", why));
    }
    let properties = Properties::of(kafka);
    let brokers_create = properties.get("allow.auto.create.topics");
    if brokers_create.is_some_and(|value| !is_false(value.trim())) {
        let why = "cannot be set together with the property allow.auto.create.topics, as the broker would create each topic first, \
                   with its own settings; remove that property";
        return Err(Problem::new("kafka.create_topics", why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_chooses_the_replicas_only_of_a_small_cluster_without_a_default() {
        for (replicas, brokers, default, expected) in [
            (None, 3, Some(1), Some(3)),
            (None, 5, None, Some(3)),
            (None, 5, Some(2), Some(2)),
            (None, 3, Some(3), Some(3)),
            (None, 2, Some(2), Some(2)),
            (None, 2, Some(1), None),
            (Some(1), 3, Some(1), Some(1)),
        ] {
            let rules = CreateTopics {
                replicas,
                ..CreateTopics::default()
            };
            assert_eq!(rules.replicas_on(brokers, default), expected, "{rules:?}");
        }
    }
}
