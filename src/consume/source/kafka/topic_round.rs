//! A command's questions about all its topics at once. It waits for an outage only once, and not for each topic.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::anyhow;
use tokio::task::spawn_blocking;

use super::topics::{NoMetadata, query_topics};
use crate::{
    consume::{consumer::Consumer, core::start::TopicFacts},
    kafka::{TOPICS_AT_ONCE, TopicClient},
};

/// Enough for an election. Operators run `status` and `check` during an outage, and should not wait for its end.
const LEADER_WITHIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct TopicRound {
    answers: BTreeMap<String, Result<TopicFacts, String>>,
}

impl TopicRound {
    /// Asks about the topics of those consumers that read Kafka. Only each request has a timeout, because a limit on
    /// all would let one silent leader discard the answers of the others.
    pub async fn ask<'a>(
        client: &TopicClient,
        consumers: impl Iterator<Item = &'a Consumer>,
    ) -> TopicRound {
        let of_kafka = consumers.filter(|consumer| consumer.queue.is_none());
        let topics = BTreeSet::from_iter(of_kafka.map(|consumer| consumer.topic.clone()));
        let (mut round, mut outage) = (TopicRound::default(), None::<String>);
        for some in Vec::from_iter(topics).chunks(TOPICS_AT_ONCE) {
            let answers = match &outage {
                Some(outage) => Err(anyhow!("{outage}")),
                None => query(client.clone(), some.to_vec()).await,
            };
            let answers = answers.unwrap_or_else(|error| {
                let text = format!("{error:#}");
                if error.is::<NoMetadata>() {
                    outage = Some(text.clone());
                }
                vec![Err(text); some.len()]
            });
            round.answers.extend(some.iter().cloned().zip(answers));
        }
        round
    }

    pub fn facts(&self, topic: &str) -> anyhow::Result<TopicFacts> {
        match self.answers.get(topic) {
            Some(answer) => answer.clone().map_err(|text| anyhow!(text)),
            None => Err(anyhow!("internal error: topic {topic} was not asked about")),
        }
    }

    /// Returns the topics that have facts.
    pub fn described(&self) -> Vec<String> {
        let described = self.answers.iter().filter(|(_, answer)| answer.is_ok());
        described.map(|(topic, _)| topic.clone()).collect()
    }
}

async fn query(
    client: TopicClient,
    topics: Vec<String>,
) -> anyhow::Result<Vec<Result<TopicFacts, String>>> {
    let asked = spawn_blocking(move || {
        let topics: Vec<_> = topics.iter().map(String::as_str).collect();
        query_topics(&client, &topics, LEADER_WITHIN)
    });
    let answers = asked.await??.into_iter();
    Ok(answers
        .map(|answer| answer.map_err(|error| format!("{error:#}")))
        .collect())
}
