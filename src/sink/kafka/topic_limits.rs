//! Asks the brokers for the settings of topics, off the loop: before the first record of a topic, and
//! again once one was too large or a partition lacks replicas.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use tokio::{sync::mpsc, task::spawn_blocking};

use super::{clients::Recipe, inquiry::Inquiry};
use crate::{
    core::sink::{
        LaneId,
        kafka::topic_settings::{Limit, TopicSettings, Window},
    },
    kafka::{Configs, topic_configs},
    os::shutdown::Vital,
};

/// How long a request of the probe producer waits, and one of a client that must first connect.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const NEW_CLIENT_TIMEOUT: Duration = Duration::from_secs(15);

/// After this many new clients, the topics' settings count as unknown.
const NEW_CLIENTS: usize = 2;

/// The least time between the starts of two attempts. One that fails at once may have met a broker that was starting.
const PAUSE: Duration = Duration::from_secs(1);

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
    /// Asks about topics by lane and name.
    pub fn ask(&self, probe: Inquiry, recipe: Recipe, topics: Vec<(LaneId, String)>) {
        let answer = self.answer.clone();
        spawn_blocking(move || {
            let _vital = Vital;
            let names: Vec<&str> = topics.iter().map(|(_, name)| name.as_str()).collect();
            let found = fetch(&probe, &recipe, &names, || !answer.is_closed()).unwrap_or_default();
            let answers = topics.iter().map(|(lane, name)| {
                (
                    *lane,
                    found.get(name).map_or_else(TopicSettings::unknown, read),
                )
            });
            // No one receives it when the publisher is gone.
            let _ = answer.blocking_send(answers.collect());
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

/// Returns the settings of the topics that the login may read. Blocks.
///
/// The probe producer asks first, because it needs no new connection. It keeps asking a broker that has fallen silent, so each
/// further attempt has a new client.
fn fetch(
    probe: &Inquiry,
    recipe: &Recipe,
    topics: &[&str],
    is_awaited: impl Fn() -> bool,
) -> Option<BTreeMap<String, Configs>> {
    let mut began = Instant::now();
    let mut found = probe.settings(topics, PROBE_TIMEOUT).ok();
    for _ in 0..NEW_CLIENTS {
        if found.is_some() || !is_awaited() {
            break;
        }
        thread::sleep(PAUSE.saturating_sub(began.elapsed()));
        began = Instant::now();
        let client = recipe.admin().ok()?;
        found = topic_configs(client.inner(), topics, NEW_CLIENT_TIMEOUT).ok();
        // Ending a client waits for its threads.
        spawn_blocking(move || drop(client));
    }
    found
}

fn limit(configs: &Configs) -> Option<Limit> {
    let name = "max.message.bytes";
    let bytes = configs.values.get(name)?.parse().ok()?;
    let text = if configs.set_on_topic.contains(name) {
        format!("the topic's max.message.bytes of {bytes}")
    } else {
        format!("the broker's message.max.bytes of {bytes}")
    };
    Some(Limit::Known { bytes, text })
}

fn read(configs: &Configs) -> TopicSettings {
    let value = |name: &str| configs.values.get(name).map(String::as_str);
    TopicSettings {
        limit: limit(configs).unwrap_or(Limit::Unknown),
        window: Window::of(value),
        min_in_sync: value("min.insync.replicas").and_then(|text| text.parse().ok()),
        is_compacted: value("cleanup.policy").is_some_and(|policy| policy.contains("compact")),
    }
}
