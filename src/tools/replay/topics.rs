//! The topics that a replay's rows go to, and whether they exist and may be written to.

use std::collections::BTreeMap;

use serde::Serialize;
use tracing::warn;

use crate::{
    config::Config,
    os::terminal::quantity,
    sink::{ClosedDestination, SinkIo, with_sink},
};

#[derive(Serialize)]
pub struct TopicReport {
    topic: String,
    pub rows: u64,
    /// `null` if the brokers did not answer, were not asked, or deny the topic to the login.
    exists: Option<bool>,
    #[serde(skip)]
    closed: Option<ClosedDestination>,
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
        closed: None,
        would_be_created: false,
    };
    rows.into_iter().map(report).collect()
}

/// Asks the brokers which of the topics exist and may be written to. A failure is only a warning.
pub async fn look_up(config: &Config, topics: &mut [TopicReport]) {
    let names = topics.iter().map(|it| it.topic.clone()).collect();
    let mut closed = match with_sink!(config, Io => Io::closed_destinations(config, names).await) {
        Ok(closed) => closed,
        Err(error) => {
            warn!("whether the topics exist is not known: {error:#}");
            return;
        }
    };
    let rules = config.kafka.create_topics.as_ref();
    let mut creations_left = rules.map_or(0, |rules| rules.limit);
    for topic in topics {
        topic.closed = closed.remove(&topic.topic);
        topic.exists = match topic.closed {
            None => Some(true),
            Some(ClosedDestination::Missing(_)) => Some(false),
            Some(ClosedDestination::Denied(_)) => None,
        };
        topic.would_be_created = topic.exists == Some(false) && creations_left > 0;
        creations_left -= usize::from(topic.would_be_created);
    }
}

impl std::fmt::Display for TopicReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "topic {}: {}", self.topic, quantity(self.rows, "row"))?;
        match &self.closed {
            None => Ok(()),
            Some(_) if self.would_be_created => {
                write!(f, "; it does not exist yet, and would be created")
            }
            Some(ClosedDestination::Denied(allow)) => write!(
                f,
                ", which would wait, because this login may not write to it: `{allow}`"
            ),
            Some(ClosedDestination::Missing(create)) => write!(
                f,
                ", which would wait, because it does not exist: `{create}`"
            ),
        }
    }
}
