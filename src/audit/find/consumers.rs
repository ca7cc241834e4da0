//! What each consumer of the configuration has done with an event.

use tokio_postgres::Client;

use super::answer::{Answer, AtConsumer, ConsumerState, State};
use crate::{
    config::{Config, consumer::BEFORE_TOPIC},
    core::dead_letter::state::Status,
    postgres::admin::{
        consumers::{positions, topics},
        inbox::{self, Taken},
    },
};

/// One topic of one consumer.
pub struct Inbox {
    /// The name under which its progress is stored.
    pub name: String,
    /// Or its queue.
    pub topic: String,
    /// The places that it stores are running numbers, and say nothing about a record.
    pub is_queue: bool,
    pub has_guard: bool,
    pub taken: Option<Taken>,
}

/// Looks the event up under each topic that a consumer reads. `topic`: only under this one.
pub async fn look_up(
    client: &Client,
    config: &Config,
    topic: Option<&str>,
    spellings: &[String],
) -> anyhow::Result<Vec<Inbox>> {
    let mut inboxes = Vec::new();
    for consumer in &config.consumer {
        if !consumer.queue.is_empty() {
            inboxes.push(Inbox {
                name: consumer.name.clone(),
                topic: consumer.queue.clone(),
                is_queue: true,
                has_guard: !consumer.version.is_empty(),
                taken: inbox::taken(client, &consumer.name, spellings).await?,
            });
            continue;
        }
        let prefix = format!("{}{BEFORE_TOPIC}", consumer.name);
        let mut read = consumer.topics.clone();
        read.extend((!consumer.topic.is_empty()).then(|| consumer.topic.clone()));
        if let Some(pattern) = consumer.pattern()? {
            let known = topics(client, &prefix).await?.into_iter();
            let known = known.chain(topic.map(str::to_owned));
            read.extend(known.filter(|topic| pattern.is_match(topic)));
        }
        read.retain(|one| topic.is_none_or(|topic| topic == one));
        read.sort();
        read.dedup();
        for topic in read {
            let name = match topic == consumer.topic {
                true => consumer.name.clone(),
                false => format!("{prefix}{topic}"),
            };
            let taken = inbox::taken(client, &name, spellings).await?;
            inboxes.push(Inbox {
                name,
                topic,
                is_queue: false,
                has_guard: !consumer.version.is_empty(),
                taken,
            });
        }
    }
    Ok(inboxes)
}

/// Returns the state at each consumer of the event's topic.
pub async fn states(
    client: &Client,
    config: &Config,
    answer: &Answer,
) -> anyhow::Result<Vec<AtConsumer>> {
    let (topic, id) = (
        answer.topic.as_deref(),
        std::slice::from_ref(&answer.event_id),
    );
    // Positions first: an event that is applied between the two queries must not look passed over.
    let mut passed = Vec::new();
    if let Some((partition, offset)) = answer.partition.zip(answer.offset) {
        for inbox in look_up(client, config, topic, id).await? {
            let positions = positions(client, &inbox.name).await?;
            if positions
                .iter()
                .any(|(one, next)| *one == partition && *next > offset)
            {
                passed.push(inbox.name);
            }
        }
    }
    let is_to_come =
        answer.offset.is_some() || matches!(answer.state, State::Waiting | State::DeadLetter);
    let state = |inbox: Inbox| {
        let taken = inbox.taken.as_ref();
        let letter = taken.and_then(|taken| taken.dead_letter);
        let state = match letter.map(|(_, status)| status) {
            Some(Status::Ignored) => ConsumerState::Ignored,
            Some(status) if status.is_open() => ConsumerState::DeadLetter,
            _ if taken.is_some() => ConsumerState::Applied,
            _ if passed.contains(&inbox.name) => ConsumerState::Passed,
            _ if is_to_come => ConsumerState::Waiting,
            _ => ConsumerState::Unknown,
        };
        let processed_at = taken.and_then(|taken| taken.processed_at);
        let placed = taken.filter(|_| !inbox.is_queue);
        AtConsumer {
            state,
            applied_at: processed_at.filter(|_| state == ConsumerState::Applied),
            partition: placed.map(|taken| taken.partition),
            offset: placed.map(|taken| taken.offset),
            dead_letter: letter.map(|(id, _)| id),
            dead_letter_status: letter.map(|(_, status)| status.name()),
            has_guard: inbox.has_guard,
            consumer: inbox.name,
            topic: inbox.topic,
        }
    };
    let inboxes = look_up(client, config, topic, id).await?;
    Ok(inboxes.into_iter().map(state).collect())
}
