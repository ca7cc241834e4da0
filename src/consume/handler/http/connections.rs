//! Bounds the requests that one HTTP handler has in flight over all its partitions, and so its connections.
//!
//! A request needs a *place*. One request of each partition, its *first*, may take any free place. The
//! further requests of all partitions together get at most three quarters of the places. So partitions whose
//! requests hang keep the others from sending only once their first requests fill the last quarter.
//!
//! A low `consumer.max_requests` may have fewer places than one topic has partitions. So a quarter can also be kept
//! from each topic. Equal parts would need places to be taken back from requests that hang.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::os::open_files;

/// The most connections of all handlers of a process.
const MOST_CONNECTIONS: usize = 1024;

/// Returns the connections for each of so many handlers. Half of the open files remain for Kafka,
/// PostgreSQL and the probes.
pub fn connections_for_each(handlers: usize) -> usize {
    let all = MOST_CONNECTIONS.min(open_files::limit() / 2);
    (all / handlers.max(1)).max(4)
}

/// The semaphores are fair, so no partition starves.
pub struct RequestLimit {
    /// One permit for each place.
    any: Semaphore,
    /// A request that is not its partition's first needs one of these too.
    further: Semaphore,
    /// `None`: one topic may take all places.
    most_for_topic: Option<usize>,
    topics: Mutex<HashMap<String, Arc<Semaphore>>>,
}

/// What a partition needs besides a free place.
pub struct PartitionPermits {
    /// Its right to one request that counts as its first.
    first: Semaphore,
    topic: Option<Arc<Semaphore>>,
}

impl RequestLimit {
    pub fn new(most: usize, limits_topics: bool) -> Self {
        RequestLimit {
            any: Semaphore::new(most),
            further: Semaphore::new(most - most / 4),
            most_for_topic: limits_topics.then_some((most * 3 / 4).max(1)),
            topics: Mutex::default(),
        }
    }

    pub fn new_partition(&self, topic: &str) -> PartitionPermits {
        let mut topics = self.topics.lock().unwrap_or_else(PoisonError::into_inner);
        let topic = self.most_for_topic.map(|most| {
            let places = topics.entry(topic.into());
            places
                .or_insert_with(|| Semaphore::new(most).into())
                .clone()
        });
        PartitionPermits {
            first: Semaphore::new(1),
            topic,
        }
    }

    /// Waits for a place, which is free again when the result is dropped.
    pub async fn acquire<'a>(
        &'a self,
        partition: &'a PartitionPermits,
    ) -> [Option<SemaphorePermit<'a>>; 3] {
        // No semaphore is ever closed. The topic's comes first, so that its queue holds no permit that others need.
        let of_topic = match &partition.topic {
            Some(topic) => topic.acquire().await.ok(),
            None => None,
        };
        let right = tokio::select! {
            biased;
            permit = partition.first.acquire() => permit,
            permit = self.further.acquire() => permit,
        };
        [of_topic, right.ok(), self.any.acquire().await.ok()]
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_topic_whose_requests_hang_leaves_places_for_another() {
        for (most, expected) in [(8, [6, 0, 2]), (2, [1, 0, 1]), (1, [1, 0, 0])] {
            let limit = RequestLimit::new(most, true);
            let partitions = ["a", "a", "b"].map(|topic| limit.new_partition(topic));
            let take_all = |of| Vec::from_iter(from_fn(|| limit.acquire(of).now_or_never()));
            let taken = partitions.each_ref().map(take_all);
            assert_eq!(taken.map(|it| it.len()), expected);
        }
    }

    #[test]
    fn a_partition_whose_requests_hang_leaves_places_for_others() {
        let limit = RequestLimit::new(12, false);
        let partitions = ["a"; 4].map(|topic| limit.new_partition(topic));
        let take_all = |first| Vec::from_iter(from_fn(|| limit.acquire(first).now_or_never()));
        let taken = partitions.each_ref().map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [10, 1, 1, 0]);
        drop(taken);
        assert_eq!(take_all(&partitions[3]).len(), 10);
    }
}
