//! Where an owner gets its records: from a partition of a topic, or from a queue.

use rdkafka::error::KafkaResult;
use tokio::sync::{
    Mutex,
    mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    watch,
};

use crate::consume::{core::ConsumerRecord, source::kafka::reader::KafkaReader};

pub enum Feed {
    Topic(KafkaReader),
    /// A queue's errors stay with its reader, which reconnects without disturbing the owner.
    Queue {
        records: Mutex<UnboundedReceiver<ConsumerRecord>>,
        committed: watch::Sender<i64>,
    },
}

/// The other end of [`Feed::Queue`].
pub struct Inlet {
    /// Bounded by `consumer.prefetch`.
    pub records: UnboundedSender<ConsumerRecord>,
    /// The position of the owner's last commit, or 0 before the first.
    pub committed: watch::Receiver<i64>,
}

impl Feed {
    pub fn of_queue() -> (Feed, Inlet) {
        let (sender, receiver) = unbounded_channel();
        let (committed, watched) = watch::channel(0);
        let records = Mutex::new(receiver);
        let inlet = Inlet {
            records: sender,
            committed: watched,
        };
        (Feed::Queue { records, committed }, inlet)
    }

    /// Waits for the next record. Cancel-safe.
    pub async fn next(&self) -> KafkaResult<ConsumerRecord> {
        match self {
            Feed::Topic(records) => records.next().await,
            Feed::Queue { records, .. } => {
                let next = records.lock().await.recv().await;
                match next {
                    Some(record) => Ok(record),
                    None => std::future::pending().await,
                }
            }
        }
    }

    /// Returns a record that has arrived already.
    pub fn ready(&self) -> Option<KafkaResult<ConsumerRecord>> {
        match self {
            Feed::Topic(records) => records.ready(),
            Feed::Queue { records, .. } => records.try_lock().ok()?.try_recv().ok().map(Ok),
        }
    }

    /// See [`KafkaReader::position`]. The offsets of a queue have no holes.
    pub fn position(&self) -> Option<i64> {
        match self {
            Feed::Topic(records) => records.position(),
            Feed::Queue { .. } => None,
        }
    }

    /// Lets a queue acknowledge the records before `position`. It must come from this owner's own
    /// commit: a position that another process left counts other messages.
    pub fn acknowledge(&self, position: i64) {
        if let Feed::Queue { committed, .. } = self {
            committed.send_if_modified(|facts| std::mem::replace(facts, position) != position);
        }
    }
}
