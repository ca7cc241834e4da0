//! The topics that rows go to, and whether they exist.

use std::collections::BTreeMap;

use serde::Serialize;
use tracing::warn;

use crate::{
    config::Config,
    os::terminal::quantity,
    sink::{SinkIo, with_sink},
};

#[derive(Serialize)]
pub struct Topic {
    topic: String,
    rows: u64,
    /// `null`: the brokers did not answer, or were not asked.
    exists: Option<bool>,
    /// The command that creates it.
    #[serde(skip)]
    create: Option<String>,
    /// The replay would create it.
    #[serde(skip)]
    is_created: bool,
}

impl Topic {
    /// Lists the topics without asking the brokers.
    pub fn list(rows: &BTreeMap<String, u64>) -> Vec<Topic> {
        let topic = |(topic, rows)| Topic {
            topic,
            rows,
            exists: None,
            create: None,
            is_created: false,
        };
        rows.clone().into_iter().map(topic).collect()
    }

    pub async fn look_up(config: &Config, rows: &BTreeMap<String, u64>) -> Vec<Topic> {
        let names = rows.keys().cloned().collect();
        let missing = with_sink!(config, Io => Io::missing_destinations(config, names).await);
        if let Err(error) = &missing {
            warn!("whether the topics exist is not known: {error:#}");
        }
        let missing = missing.ok();
        let rules = config.kafka.create_topics.as_ref();
        let mut room = rules.map_or(0, |rules| rules.limit);
        let topic = |(topic, rows)| {
            let create = missing
                .as_ref()
                .and_then(|missing| missing.get(&topic).cloned());
            let is_created = create.is_some() && room > 0;
            room -= usize::from(is_created);
            Topic {
                is_created,
                exists: missing.is_some().then_some(create.is_none()),
                topic,
                rows,
                create,
            }
        };
        rows.clone().into_iter().map(topic).collect()
    }
}

impl std::fmt::Display for Topic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "topic {}: {}", self.topic, quantity(self.rows, "row"))?;
        match &self.create {
            None => Ok(()),
            Some(_) if self.is_created => {
                write!(f, "; it does not exist yet, and would be created")
            }
            Some(create) => write!(
                f,
                ", which would wait, because it does not exist: `{create}`"
            ),
        }
    }
}
