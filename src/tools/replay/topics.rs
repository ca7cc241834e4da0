//! The topics that a replay's rows go to, and whether they exist.

use std::collections::BTreeMap;

use serde::Serialize;
use tracing::warn;

use crate::{
    config::Config,
    os::terminal::quantity,
    sink::{SinkIo, with_sink},
};

#[derive(Serialize)]
pub struct TopicReport {
    topic: String,
    pub rows: u64,
    /// `null` if the brokers did not answer, or were not asked.
    exists: Option<bool>,
    /// The command that creates a missing topic.
    #[serde(skip)]
    create_command: Option<String>,
    /// The replay would create the missing topic itself.
    #[serde(skip)]
    would_be_created: bool,
}

/// Lists the topics with their numbers of rows, without asking the brokers.
pub fn list(rows: BTreeMap<String, u64>) -> Vec<TopicReport> {
    let report = |(topic, rows)| TopicReport {
        topic,
        rows,
        exists: None,
        create_command: None,
        would_be_created: false,
    };
    rows.into_iter().map(report).collect()
}

/// Asks the brokers which of the topics exist. A failure is only a warning.
pub async fn look_up(config: &Config, topics: &mut [TopicReport]) {
    let names = topics.iter().map(|it| it.topic.clone()).collect();
    let missing = match with_sink!(config, Io => Io::missing_destinations(config, names).await) {
        Ok(missing) => missing,
        Err(error) => {
            warn!("whether the topics exist is not known: {error:#}");
            return;
        }
    };
    let rules = config.kafka.create_topics.as_ref();
    let mut creations_left = rules.map_or(0, |rules| rules.limit);
    for topic in topics {
        topic.create_command = missing.get(&topic.topic).cloned();
        topic.exists = Some(topic.create_command.is_none());
        topic.would_be_created = topic.create_command.is_some() && creations_left > 0;
        creations_left -= usize::from(topic.would_be_created);
    }
}

impl std::fmt::Display for TopicReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "topic {}: {}", self.topic, quantity(self.rows, "row"))?;
        match &self.create_command {
            None => Ok(()),
            Some(_) if self.would_be_created => {
                write!(f, "; it does not exist yet, and would be created")
            }
            Some(create) => write!(
                f,
                ", which would wait, because it does not exist: `{create}`"
            ),
        }
    }
}
