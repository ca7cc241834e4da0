//! Warns if a first start with `from = "earliest"` will apply events that the Kafka group has already read.
//!
//! It is only a warning. A database that was restored to before its first start looks the same, and needs every event.

use std::{thread, time::Duration};

use anyhow::Context as _;
use rdkafka::consumer::BaseConsumer;
use tokio::{sync::oneshot, time::timeout};
use tokio_postgres::Client;
use tracing::warn;

use crate::{
    consume::{
        consumer::Consumer,
        core::start::TopicFacts,
        source::kafka::group_offsets,
        store::{
            first_start,
            positions::{self, PartitionOffsets},
        },
    },
    kafka::{Factory, reader::LastFailure},
    os::terminal::quantity,
};

pub const STORE_OFFSETS: &str =
    "store the group's offsets as positions before the first start; see `walpost docs move`";

/// The start goes on without an answer after this time. It cannot ask later, because it overwrites the offsets.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Describes what a start at the topic's beginning repeats. `None`: the topic has no record that the group has read.
pub fn describe_repeats(
    name: &str,
    topic: &TopicFacts,
    group: &PartitionOffsets,
) -> Option<String> {
    let read = topic.partitions.iter().filter_map(|range| {
        let offset = *group.get(&range.partition)?;
        u64::try_from(offset.min(range.end) - range.beginning).ok()
    });
    // Compaction and transactions leave offsets without an event.
    let most: u64 = read.sum();
    (most > 0).then(|| {
        format!(
            "consumer {name}: its group has read further than this database, so the first start applies up to {} again",
            quantity(most, "event")
        )
    })
}

/// Describes the partitions whose stored position is missing, or is not the group's offset.
pub fn describe_mismatches(
    topic: &TopicFacts,
    stored: &PartitionOffsets,
    group: &PartitionOffsets,
) -> Option<String> {
    const MOST_NAMED: usize = 10;
    let mut mismatches = Vec::from_iter(topic.partitions.iter().filter_map(|range| {
        let what = match (stored.get(&range.partition), group.get(&range.partition)) {
            (None, None) => "has no position, so it is read from offset 0".to_owned(),
            (None, Some(offset)) => format!("has no position, so it is read from offset 0, and the group is at {offset}"),
            (Some(position), Some(offset)) if position > offset => {
                format!("has position {position} and the group is at {offset}, so events are skipped")
            }
            (Some(position), Some(offset)) if position < offset => {
                format!("has position {position} and the group is at {offset}, so events are applied again")
            }
            (Some(_), _) => return None,
        };
        Some(format!("partition {} {what}", range.partition))
    }));
    if mismatches.len() > MOST_NAMED {
        let more = mismatches.split_off(MOST_NAMED).len();
        mismatches.push(format!("and {more} more"));
    }
    (!mismatches.is_empty()).then(|| mismatches.join("; "))
}

/// Warns if positions that were stored by hand leave out a partition.
pub(super) async fn warn_of_omissions(client: &Client, name: &str, topic: &TopicFacts) {
    if let Ok(stored) = first_start::unstarted_positions(client, name).await
        && !stored.is_empty()
        && let Some(omitted) = describe_mismatches(topic, &stored, &PartitionOffsets::new())
    {
        warn!(
            "consumer {name}: {omitted}. Such a partition counts as added to the topic; see `walpost docs move`"
        );
    }
}

pub(super) async fn warn_of_repeats(
    client: &Client,
    kafka: &Factory,
    consumer: &Consumer,
    topic: &TopicFacts,
) {
    if topic.partitions.iter().all(|it| it.beginning == it.end) {
        return;
    }
    let name = &consumer.name;
    let offsets = match query_offsets(kafka, &consumer.topic, topic).await {
        Ok(offsets) => offsets,
        Err(error) => {
            warn!(
                "consumer {name}: cannot tell whether its group has read the topic before: {error:#}"
            );
            return;
        }
    };
    let Some(repeats) = describe_repeats(name, topic, &offsets) else {
        return;
    };
    // Another member may have started meanwhile, and have committed these offsets.
    if !positions::read(client, consumer)
        .await
        .is_ok_and(|it| !it.is_empty())
    {
        warn!(
            "{repeats}. That is right for a new or restored database; if walpost replaces another program, see `walpost docs move`. \
             The group's offsets by partition were {offsets:?}"
        );
    }
}

async fn query_offsets(
    kafka: &Factory,
    name: &str,
    topic: &TopicFacts,
) -> anyhow::Result<PartitionOffsets> {
    let kafka = kafka.clone();
    let name = name.to_owned();
    let partitions = Vec::from_iter(topic.partitions.iter().map(|it| it.partition));
    let (send, receive) = oneshot::channel();
    // Closing the client waits for the group's coordinator without a limit, so nothing joins this thread.
    thread::Builder::new().spawn(move || {
        match kafka.create::<BaseConsumer<LastFailure>, _>(LastFailure::default()) {
            Ok(client) => drop(send.send(group_offsets::from_outside(&client, &name, &partitions))),
            Err(error) => drop(send.send(Err(error))),
        }
    })?;
    let answer = timeout(ANSWER_WITHIN, receive).await.ok();
    let late = || format!("no answer within {} s", ANSWER_WITHIN.as_secs());
    Ok(answer.with_context(late)???)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consume::core::start::PartitionRange;

    #[test]
    fn only_records_that_the_topic_still_has_are_repeated() {
        let range = |partition| PartitionRange {
            partition,
            beginning: 10,
            end: 30,
        };
        let topic = TopicFacts {
            id: None,
            partitions: (0..4).map(range).collect(),
        };
        assert_eq!(
            describe_repeats("a", &topic, &[(0, 3), (1, 10)].into()),
            None
        );
        let repeats = describe_repeats("a", &topic, &[(0, 3), (1, 15), (2, 99)].into());
        assert!(repeats.unwrap().contains("up to 25 events"));
    }
}
