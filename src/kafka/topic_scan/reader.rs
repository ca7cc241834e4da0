//! The client with which a scan fetches records. Its calls block.

use std::{collections::BTreeSet, thread, time::Duration};

use anyhow::Context as _;
use rdkafka::{
    Offset, TopicPartitionList,
    consumer::Consumer as _,
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
};
use tracing::debug;

use super::Detached;
use crate::kafka::{
    factory::Factory,
    group_rights::count_members,
    reader::{LastFailure, Offsets, Reader, Record, offsets_in},
    topics::describe_topics,
};

/// What the client had. It names the topic only for a record.
pub enum Polled<'a> {
    Record(Record<'a>),
    /// A partition with this number has no further record for now.
    End(i32),
    /// A partition may not be read. A client reports that only once for each.
    Denied,
    Nothing,
}

/// Connects at its first assignment.
pub struct TopicReader {
    factory: Factory,
    client: Detached<Reader>,
    /// The topics whose leaders the client was told to look up.
    known: BTreeSet<String>,
}

impl TopicReader {
    pub(super) fn new(factory: Factory) -> TopicReader {
        TopicReader {
            factory,
            client: Detached(None),
            known: BTreeSet::new(),
        }
    }

    pub(super) fn include_uncommitted(&mut self) {
        let settings = &mut self.factory.settings;
        settings.set("isolation.level", "read_uncommitted");
        self.disconnect();
    }

    /// Lets the next assignment have a new client.
    pub(super) fn disconnect(&mut self) {
        self.client = Detached(None);
        self.known.clear();
    }

    /// Reads only these partitions from now on, each from its offset. `timeout` is for each request about a new topic.
    pub fn assign<'a>(
        &mut self,
        starts: impl Iterator<Item = (&'a str, i32, i64)>,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let (mut list, mut new) = (TopicPartitionList::new(), Vec::new());
        for (topic, partition, offset) in starts {
            list.add_partition_offset(topic, partition, Offset::Offset(offset))?;
            if self.known.insert(topic.to_owned()) {
                new.push(topic);
            }
        }
        let client = (self.client).get(|| self.factory.create(LastFailure::default()))?;
        // By itself the client looks for the leaders of an assigned topic only once a second.
        if let Err(error) = describe_topics(client.client(), &new, timeout) {
            debug!(%error, "cannot look up the leaders of topics");
        }
        client.assign(&list).context("read the topics")
    }

    /// Asks how many members a group has. Only this client of a scan has the `group.id` that the question needs.
    pub fn count_members(&mut self, group: &str, timeout: Duration) -> anyhow::Result<usize> {
        let client = (self.client).get(|| self.factory.create(LastFailure::default()))?;
        self.factory.wait_for_token()?;
        count_members(client, group, timeout).map_err(|error| LastFailure::explain(client, error))
    }

    pub(super) fn unassign(&self) -> KafkaResult<()> {
        let Some(client) = &self.client.0 else {
            return Ok(());
        };
        // A pause outlasts the assignment.
        client.resume(&client.assignment()?)?;
        client.unassign()
    }

    pub(super) fn pause(&self, topic: &str, partition: i32) -> KafkaResult<()> {
        let mut list = TopicPartitionList::new();
        list.add_partition(topic, partition);
        (self.client.0.as_ref()).map_or(Ok(()), |client| client.pause(&list))
    }

    pub fn poll(&self, timeout: Duration) -> Polled<'_> {
        let Some(client) = &self.client.0 else {
            thread::sleep(timeout);
            return Polled::Nothing;
        };
        match client.poll(timeout) {
            Some(Ok(message)) => Polled::Record(Record(message)),
            Some(Err(KafkaError::PartitionEOF(partition))) => Polled::End(partition),
            Some(Err(KafkaError::MessageConsumption(Code::TopicAuthorizationFailed))) => {
                Polled::Denied
            }
            // The client library tries again.
            Some(Err(error)) => {
                debug!(%error, "cannot read a topic");
                Polled::Nothing
            }
            None => Polled::Nothing,
        }
    }

    /// Returns the client's own positions. Only they pass the markers of Kafka's transactions.
    pub fn positions(&self) -> KafkaResult<Offsets> {
        match &self.client.0 {
            Some(client) => Ok(offsets_in(&client.position()?)),
            None => Ok(Offsets::new()),
        }
    }
}
