//! A broker answers a batch with a transient error, and the client sends it again, unless a later batch succeeds first:
//! then it reports both as delivered, the first without an offset.

use walpost::core::sink::kafka::UNCONFIRMED;

use super::*;

/// A transient error, such as too few replicas in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transient {
    BeforeAppend,
    AfterAppend,
}

impl Kafka {
    /// Each partition of a topic answers its next batch with a transient error.
    pub fn refuse_once(&mut self, dice: &mut Dice) {
        let topic = dice.below(TOPICS.len());
        let error = dice.pick(&[Transient::BeforeAppend, Transient::AfterAppend]);
        self.topics[topic].transient.fill(Some(error));
    }

    /// Partitions forget producers by their timestamps. Without old events, those of one topic forget all, as
    /// they do if `producer.id.expiration.ms` is shorter than a publisher assumes.
    pub fn forget_producers(&mut self, dice: &mut Dice) {
        if self.backdates_one_in > 0 {
            return self.expire_producers();
        }
        let topic = dice.below(TOPICS.len());
        let producers = self.producers.iter_mut().flatten();
        let lanes = producers.flat_map(|producer| &mut producer.lanes);
        lanes
            .filter(|lane| lane.topic == topic)
            .for_each(Lane::forget);
        self.tell(|| format!("forgets the producers of {}", TOPICS[topic]));
    }

    /// The oldest request got a transient error. The client sends nothing more until it knows what became of the others.
    pub(super) fn retry(&mut self, number: usize, lane: usize) -> bool {
        let clock = self.clock;
        let producer = self.producer(number);
        let has_failed = producer.fatal.is_some();
        let lane = &mut producer.lanes[lane];
        let is_news = !std::mem::replace(&mut lane.is_draining, true);
        let outcome = match lane.requests.iter().find(|request| !request.is_retried()) {
            Some(next) => match next.reply {
                Some(Reply::Final(DeliveryOutcome::Delivered)) if !has_failed => UNCONFIRMED,
                Some(_) => DeliveryOutcome::Failed(Code::FATAL),
                None => return is_news,
            },
            None if has_failed => DeliveryOutcome::Failed(Code::FATAL),
            None => {
                producer.queued += lane.take_back(clock, |_| true);
                return true;
            }
        };
        let (source, partition) = (producer.source, lane.partition as i32);
        let retried = lane.take_retried();
        producer
            .reports
            .extend(retried.iter().map(|sent| DeliveryReport {
                source,
                seq: sent.seq,
                partition,
                offset: -1,
                outcome,
                waited: WAITED,
            }));
        let first = retried[0].event;
        self.tell(|| format!("the client reports a batch from event {first} on: {outcome:?}"));
        true
    }
}

impl Request {
    pub(super) fn is_retried(&self) -> bool {
        self.reply == Some(Reply::Retry)
    }

    fn is_missing(&self) -> bool {
        self.records.iter().any(|sent| !sent.is_there)
    }
}

impl Lane {
    /// The broker knows nothing of the producer any more, and the core cannot know that.
    pub(super) fn forget(&mut self) {
        self.was_forgotten |= std::mem::take(&mut self.is_known);
    }

    /// The last batch that was answered is to be sent again and is not in the log: the next one has the wrong sequence number.
    pub(super) fn awaits_retry(&self) -> bool {
        let mut answered = self.requests.iter().filter(|r| r.reply.is_some());
        answered
            .next_back()
            .is_some_and(|last| last.is_retried() && last.is_missing())
    }

    /// The records that the client has back, to send them again.
    pub(super) fn take_retried(&mut self) -> Vec<Sent> {
        let mut retried = Vec::new();
        if std::mem::take(&mut self.is_draining) {
            let is_missing = self.awaits_retry();
            let count = self.requests.iter().take_while(|r| r.is_retried()).count();
            retried.extend(self.requests.drain(..count).flat_map(|r| r.records));
            self.has_gap |= is_missing && self.requests.front().is_some_and(|r| r.reply.is_none());
        }
        retried
    }
}
