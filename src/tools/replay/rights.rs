//! Refuses a replay to a topic that the login may not write to. No other refusal may hide that one: a denied topic also hides
//! its settings, so it would be taken for a compacted one.
//!
//! If the topic depends on the row, only a further read of the selection names the topics. That read is made only before
//! another refusal. Otherwise a dry run lists a denied topic, and a replay reports it when its first row waits.

use std::collections::BTreeSet;

use tracing::debug;

use super::{ReplayContext, filter::Filtered};
use crate::{
    base::error::Exit,
    core::{record::row::OutboxRow, wal::pgoutput::Tuple},
    postgres::outbox::{around::Chosen, selection::Selection},
    sink::{ClosedDestination, SinkIo, with_sink},
    stop,
    tools::audit::gather::address::AddressReader,
};

/// Only this many topics are tested, because a template can yield any number of names.
const MAX_TOPICS: usize = 100;

/// Tests the replay's only topic, if `--topic` or the configuration names it.
pub async fn check_named_topic(context: &ReplayContext<'_>) -> anyhow::Result<()> {
    refuse_denied(context, Vec::from_iter(named_topic(context))).await
}

/// Tests the topics of the selected rows, unless [`check_named_topic`] has tested their only one.
pub async fn check_topics_of_rows(
    context: &ReplayContext<'_>,
    selection: &Selection,
) -> anyhow::Result<()> {
    if named_topic(context).is_some() {
        return Ok(());
    }
    let reader = selection.reader();
    let mut filter = context.load_filter(&context.client).await?;
    let mut addresses = AddressReader::default();
    let mut topics = BTreeSet::new();
    let on_row = |tuple: Vec<u8>| {
        let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
        if let Some(topic) = addresses.read(&row).topic
            && topics.len() < MAX_TOPICS
            && !topics.contains(topic)
            && filter.classify_row(&row) == Filtered::Passes
        {
            topics.insert(topic.to_owned());
        }
        Ok(())
    };
    Chosen::of(selection).read(reader, on_row).await?;
    refuse_denied(context, Vec::from_iter(topics)).await
}

fn named_topic(context: &ReplayContext<'_>) -> Option<String> {
    let asked = context.options.topic.clone();
    asked.or_else(|| context.mapping.route.only())
}

/// Brokers that do not answer are no reason to refuse, because a replay waits for them.
async fn refuse_denied(context: &ReplayContext<'_>, topics: Vec<String>) -> anyhow::Result<()> {
    if topics.is_empty() {
        return Ok(());
    }
    let config = context.config;
    let closed = with_sink!(config, Io => Io::closed_destinations(config, topics).await);
    let closed = closed.inspect_err(|error| debug!("the right to write is not known: {error:#}"));
    for (topic, why) in closed.unwrap_or_default() {
        if let ClosedDestination::Denied(allow) = why {
            let refusal = stop!(
                Exit::Error,
                "nothing was published: this login may not write to topic {topic}"
            );
            let fix = format!("To allow that, run `{allow}`");
            return Err(refusal.with_fix(". ", &fix).into());
        }
    }
    Ok(())
}
