//! Chooses the topics in which an event without a row is searched.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    config::{Config, RECEIPTS_PREFIX},
    core::{record::row::OutboxRow, wal::pgoutput::Tuple},
    postgres::outbox::reader::{Reader, SAMPLE_BYTES},
    tools::audit::gather::address::AddressReader,
};

/// A sample of its rows gives the topics of a table whose configuration has neither a name nor a prefix.
const SAMPLE_ROWS: u32 = 1000;
const SAMPLE_TIME: Duration = Duration::from_secs(5);

/// Returns those of `all` topics that the configuration publishes to or consumes.
pub async fn own_topics(
    config: &Config,
    tables: &[Reader],
    mut all: Vec<String>,
) -> anyhow::Result<Vec<String>> {
    let mut names = BTreeSet::new();
    let mut prefixes = Vec::new();
    let mut patterns = Vec::new();
    let mut addresses = AddressReader::default();
    for outbox in &config.outbox {
        names.extend(outbox.topics.values().cloned());
        let fixed_part = outbox.topic.split('{').next().unwrap_or_default();
        if fixed_part.is_empty() || !outbox.topic_regex.is_empty() {
            for table in tables.iter().filter(|it| it.table().name == outbox.table) {
                let sample = table.some_rows(SAMPLE_ROWS, SAMPLE_BYTES, SAMPLE_TIME);
                for tuple in sample.await? {
                    let row = OutboxRow::new(table.shape(), Tuple::from_bytes(&tuple))?;
                    names.extend(addresses.read(&row).topic.map(str::to_owned));
                }
            }
        } else if fixed_part == outbox.topic {
            names.insert(outbox.topic.clone());
        } else {
            prefixes.push(fixed_part);
        }
    }
    for consumer in &config.consumer {
        names.extend(consumer.topics.iter().chain([&consumer.topic]).cloned());
        patterns.extend(consumer.pattern()?);
    }
    all.retain(|topic| {
        let is_own = names.contains(topic)
            || prefixes.iter().any(|prefix| topic.starts_with(prefix))
            || patterns.iter().any(|pattern| pattern.is_match(topic));
        // The copy of a dead letter has its event's id, but is not the event.
        is_own && *topic != config.dead_letters.topic && !topic.starts_with(RECEIPTS_PREFIX)
    });
    Ok(all)
}
