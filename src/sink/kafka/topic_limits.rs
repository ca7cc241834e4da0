//! Asks the brokers for the settings of topics, off the loop: before the first record of a topic, and
//! again once one was too large or a partition lacks replicas.

use std::{collections::HashMap, sync::Arc, time::Duration};

use rdkafka::{
    admin::{
        AdminClient, AdminOptions, ConfigResource, ConfigSource, OwnedResourceSpecifier,
        ResourceSpecifier,
    },
    client::DefaultClientContext,
};
use tokio::sync::mpsc;

use crate::{
    core::sink::{
        LaneId,
        kafka::topic_settings::{Limit, TopicSettings, Window},
    },
    kafka::{Client, Ping},
    os::shutdown::Vital,
};

/// The first attempt waits this long, and each further one this much longer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// After these the topics count as having Kafka's defaults. One question without an answer may have met
/// a broker that was starting.
const ATTEMPTS: u32 = 3;

/// What was said of the topics of these lanes.
pub type Answers = Vec<(LaneId, TopicSettings)>;

pub struct TopicLimits {
    answers: mpsc::Receiver<Answers>,
    answer: mpsc::Sender<Answers>,
}

impl Default for TopicLimits {
    fn default() -> Self {
        let (answer, answers) = mpsc::channel(1);
        TopicLimits { answers, answer }
    }
}

impl TopicLimits {
    /// Of topics by lane and name. Without a client they count as having Kafka's defaults. `make` may read files.
    pub fn ask(
        &self,
        make: impl FnOnce() -> anyhow::Result<Client<AdminClient<DefaultClientContext>>>
        + Send
        + 'static,
        topics: Vec<(LaneId, String)>,
    ) {
        let answer = self.answer.clone();
        tokio::spawn(async move {
            let _vital = Vital;
            let mut settings = HashMap::new();
            if let Ok(Ok(client)) = tokio::task::spawn_blocking(make).await {
                let names: Vec<&str> = topics.iter().map(|(_, name)| name.as_str()).collect();
                settings = ask(client.shared(), &names).await;
                // Ending a client waits for its threads.
                tokio::task::spawn_blocking(move || drop(client));
            }
            let answers = topics.into_iter().map(|(lane, name)| {
                let settings = settings.get(&name);
                (lane, settings.map_or_else(TopicSettings::unknown, read))
            });
            // No one receives it when the publisher is gone.
            let _ = answer.send(answers.collect()).await;
        });
    }

    /// The next answers; cancel-safe.
    pub async fn answered(&mut self) -> Answers {
        match self.answers.recv().await {
            Some(answers) => answers,
            // Our own end of the channel keeps it open.
            None => std::future::pending().await,
        }
    }
}

/// Topics whose settings we may not read are left out.
async fn ask(
    client: &Arc<AdminClient<DefaultClientContext>>,
    topics: &[&str],
) -> HashMap<String, ConfigResource> {
    for attempt in 1..=ATTEMPTS {
        let limit = TIMEOUT * attempt;
        let resources = topics.iter().map(|topic| ResourceSpecifier::Topic(topic));
        let resources: Vec<_> = resources.collect();
        let asked = tokio::time::timeout(limit, async {
            // librdkafka sends this request to the controller, and a KRaft cluster names a random broker
            // as its controller. The client waits for that broker even if it cannot connect to it, so
            // later attempts choose one that answers.
            let broker = match attempt {
                1 => None,
                _ => answering_broker(client.clone()).await,
            };
            let options = AdminOptions::new()
                .request_timeout(Some(limit))
                .broker_id(broker);
            client.describe_configs(&resources, &options).await
        });
        if let Ok(Ok(results)) = asked.await {
            let found = results.into_iter().flatten();
            let named = found.filter_map(|settings| match &settings.specifier {
                OwnedResourceSpecifier::Topic(name) => Some((name.clone(), settings)),
                _ => None,
            });
            return named.collect();
        }
    }
    HashMap::new()
}

async fn answering_broker(client: Arc<AdminClient<DefaultClientContext>>) -> Option<i32> {
    let find = move || Ping::find_broker(client.inner(), TIMEOUT);
    tokio::task::spawn_blocking(find).await.ok()?
}

fn limit(settings: &ConfigResource) -> Option<Limit> {
    let entry = settings.get("max.message.bytes")?;
    let bytes = entry.value.as_ref()?.parse().ok()?;
    let text = match entry.source {
        ConfigSource::DynamicTopic => format!("the topic's max.message.bytes of {bytes}"),
        _ => format!("the broker's message.max.bytes of {bytes}"),
    };
    Some(Limit::Known { bytes, text })
}

fn read(settings: &ConfigResource) -> TopicSettings {
    let value = |name: &str| settings.get(name)?.value.as_deref();
    TopicSettings {
        limit: limit(settings).unwrap_or(Limit::Unknown),
        window: Window::of(value),
        has_retention: value("retention.ms").is_some(),
        min_in_sync: value("min.insync.replicas").and_then(|text| text.parse().ok()),
        is_compacted: value("cleanup.policy").is_some_and(|policy| policy.contains("compact")),
    }
}
