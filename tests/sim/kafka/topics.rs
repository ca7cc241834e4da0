//! Topics change under their producers: partitions are added, a topic is deleted and created again, its limit moves.

use walpost::core::sink::kafka::{
    partition_health::{Health, Leader},
    topic_settings::Limit,
};

use super::*;

pub const MOST_PARTITIONS: usize = 4;

/// In bytes: no batch of a history is as large.
pub const USUAL_LIMIT: usize = 1 << 20;

/// A producer refreshes its metadata after an error, and at the latest after `topic.metadata.refresh.interval.ms`.
const REFRESHES: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_secs(2),
    Duration::from_secs(300),
];

impl Topic {
    pub(super) fn new() -> Self {
        Topic {
            state: TopicState::Open,
            id: 0,
            leaders: [true; MOST_PARTITIONS],
            logs: Default::default(),
            transient: [None; MOST_PARTITIONS],
            partitions: PARTITIONS,
            has_moved_keys: false,
            is_compacted: false,
            limit: USUAL_LIMIT,
            described: [(); 3].map(|()| vec![PARTITIONS]),
        }
    }

    pub(super) fn health(&self) -> Vec<Health> {
        let health = |(partition, has_leader): (usize, &bool)| Health {
            leader: has_leader.then(|| Leader {
                address: format!("broker {}", partition / 3),
                failure: None,
            }),
            replicas: 1,
            in_sync: 1,
            out_of_sync: Vec::new(),
        };
        self.leaders[..self.partitions]
            .iter()
            .enumerate()
            .map(health)
            .collect()
    }
}

impl Producer {
    /// How many partitions the topic has by this producer's metadata.
    pub(super) fn partitions(&self, topic: usize, now: usize, clock: Duration) -> usize {
        let (before, until) = self.stale[topic];
        if clock < until { before } else { now }
    }
}

impl Kafka {
    pub fn add_partition(&mut self, dice: &mut Dice) {
        let topic = dice.below(TOPICS.len());
        let count = self.topics[topic].partitions + 1;
        if count <= MOST_PARTITIONS {
            self.resize(topic, count, dice);
            self.tell(|| format!("adds partition {} to {}", count - 1, TOPICS[topic]));
        }
    }

    /// A topic is deleted and created again, at once or by a later step. Its new partitions know no producer.
    pub fn recreate(&mut self, dice: &mut Dice) {
        let topic = dice.below(TOPICS.len());
        let was_missing = self.topics[topic].state == TopicState::Missing;
        let count = match dice.one_in(2) {
            true => 1 + dice.below(MOST_PARTITIONS),
            false => self.topics[topic].partitions,
        };
        self.resize(topic, count, dice);
        let producers = self.producers.iter_mut().flatten();
        let lanes = producers.flat_map(|producer| &mut producer.lanes);
        for lane in lanes.filter(|lane| lane.topic == topic) {
            lane.forget();
            lane.has_hole = true;
            let sent = lane.requests.iter_mut().flat_map(|r| &mut r.records);
            sent.chain(&mut lane.queue)
                .for_each(|sent| sent.was_deleted |= std::mem::take(&mut sent.is_there));
        }
        let state = match was_missing || dice.one_in(2) {
            true => TopicState::Open,
            false => TopicState::Missing,
        };
        self.tell(|| format!("deletes {}: {state:?}, {count} partitions", TOPICS[topic]));
        self.topics[topic].state = state;
        self.topics[topic].id += 1;
    }

    /// Each producer learns of it at a time of its own.
    fn resize(&mut self, topic: usize, count: usize, dice: &mut Dice) {
        let before = std::mem::replace(&mut self.topics[topic].partitions, count);
        self.topics[topic].has_moved_keys |= before != count;
        for producer in self.producers.iter_mut().flatten() {
            let known = producer.partitions(topic, before, self.clock);
            let longest = dice.pick(&REFRESHES);
            producer.stale[topic] = (known, self.clock + dice.between(Duration::ZERO, longest));
        }
    }

    /// The new limit is too low for the longer records, or for batches of more than a few, or as usual.
    pub fn change_limit(&mut self, dice: &mut Dice) {
        let (topic, size) = (dice.below(TOPICS.len()), self.last_size);
        let limit = dice.pick(&[size - 1, size, 3 * size, USUAL_LIMIT, USUAL_LIMIT]);
        self.topics[topic].limit = limit;
        self.tell(|| format!("limits {} to {limit} bytes", TOPICS[topic]));
    }

    pub fn reset_limits(&mut self) {
        for topic in &mut self.topics {
            topic.limit = USUAL_LIMIT;
            topic.is_compacted = false;
        }
    }

    pub fn limit(&self, name: &str) -> Limit {
        let topic = TOPICS.iter().position(|known| *known == name);
        match topic.map(|topic| &self.topics[topic]) {
            Some(topic) if topic.state != TopicState::Missing => Limit::Known {
                bytes: topic.limit as u32,
                text: String::new(),
            },
            _ => Limit::Unknown,
        }
    }

    pub fn is_compacted(&self, name: &str) -> bool {
        let topic = TOPICS.iter().position(|known| *known == name);
        topic.is_some_and(|topic| self.topics[topic].is_compacted)
    }

    /// A publisher was told that a topic is open. As in `src/sink/kafka/metadata.rs`, its producers have all had an
    /// answer only if the topic has opened again, or has another number of partitions.
    pub fn described(&mut self, process: usize, question: &TopicQuestion) {
        let Some(topic) = TOPICS.iter().position(|known| **known == *question.name) else {
            return;
        };
        let count = self.topics[topic].partitions;
        let described = &mut self.topics[topic].described[process];
        if described.last() != Some(&count) {
            described.push(count);
        }
        if !question.again || question.partitions == count {
            return;
        }
        let producers = self.producers.iter_mut().flatten();
        for producer in producers.filter(|producer| producer.process == process) {
            producer.stale[topic].1 = Duration::ZERO;
        }
    }

    /// Where a record goes. `count`: the topic's partitions, as its producer knows them.
    pub(super) fn partition(
        &mut self,
        number: usize,
        event: usize,
        record: &Record<'_>,
        count: usize,
    ) -> usize {
        let Producer {
            process, source, ..
        } = *self.producer(number);
        let described = &mut self.topics[self.events[event].topic].described[process];
        let chosen = record.partition.map(|partition| partition as usize);
        let is_right =
            |count: &usize| match (chosen, self.partitioner.partition(record.key, *count)) {
                (None, _) => source == ProducerRole::Probe,
                (Some(chosen), Some(by_key)) => chosen == by_key,
                (Some(chosen), None) => chosen < *count,
            };
        // A publisher never returns to an earlier number.
        if let Some(used) = described.iter().position(is_right) {
            described.drain(..used);
        } else {
            let text = format!("partition: event {event} is sent to {chosen:?} of {described:?}");
            self.fault.get_or_insert(text);
        }
        let by_client = || self.partitioner.partition(record.key, count);
        chosen.or_else(by_client).unwrap_or(event % count)
    }

    /// A record of a topic whose keys have moved is about to be enqueued. It has no order while another publisher has a
    /// record of its key for another partition.
    pub(super) fn notice_move(&mut self, process: usize, event: usize, partition: usize) {
        let Event { topic, key, .. } = self.events[event];
        if key.is_none() {
            return;
        }
        let producers = self.producers.iter().flatten();
        let lanes = producers
            .filter(|p| p.process != process)
            .flat_map(|p| &p.lanes);
        let others = lanes.filter(|lane| lane.topic == topic && lane.partition != partition);
        let mut sent = others.flat_map(|lane| {
            let sent = lane.requests.iter().flat_map(|request| &request.records);
            sent.chain(&lane.queue)
        });
        if sent.any(|sent| self.events[sent.event].key == key) {
            excuses::MOVED_KEY.count();
            self.unordered.insert(event);
            self.tell(|| format!("event {event} has no order: its key is in two partitions"));
        }
    }
}

impl Lane {
    /// The log lacks the next record and has later ones: its sequence number is too low.
    pub(super) fn goes_back(&self) -> bool {
        let open = self.requests.iter().filter(|r| r.reply.is_none());
        let mut records = open.flat_map(|r| &r.records).chain(&self.queue);
        records.next().is_some_and(|next| !next.is_there) && records.any(|sent| sent.is_there)
    }
}
