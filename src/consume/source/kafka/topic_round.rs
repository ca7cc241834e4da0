//! A command's questions about one topic after another. It waits for an outage only once, and not for each topic.

use anyhow::bail;
use tokio::task::spawn_blocking;

use super::topics::{NoMetadata, query_topic};
use crate::{consume::core::start::TopicFacts, kafka::TopicClient};

pub struct TopicRound {
    client: TopicClient,
    outage: Option<String>,
}

impl TopicRound {
    pub fn new(client: TopicClient) -> Self {
        let outage = None;
        TopicRound { client, outage }
    }

    pub fn client(&self) -> &TopicClient {
        &self.client
    }

    pub async fn describe(&mut self, topic: &str) -> anyhow::Result<TopicFacts> {
        if let Some(outage) = &self.outage {
            bail!("{outage}");
        }
        let (client, topic) = (self.client.clone(), topic.to_owned());
        let facts = spawn_blocking(move || query_topic(&client, &topic)).await?;
        let outage = facts.as_ref().err().filter(|it| it.is::<NoMetadata>());
        self.outage = outage.map(|error| format!("{error:#}"));
        facts
    }
}
