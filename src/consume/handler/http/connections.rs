//! Bounds the requests that one HTTP handler has in flight over all its partitions, and so its connections.
//!
//! A request needs a *place*. One request of each partition, its *first*, may take any free place. The
//! further requests of all partitions together get at most three quarters of the places. So partitions whose
//! requests hang keep the others from sending only once their first requests fill the last quarter.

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
}

/// A partition's right to one request that counts as its first.
pub struct FirstRequest(Semaphore);

impl Default for FirstRequest {
    fn default() -> Self {
        FirstRequest(Semaphore::new(1))
    }
}

impl RequestLimit {
    pub fn new(most: usize) -> Self {
        RequestLimit {
            any: Semaphore::new(most),
            further: Semaphore::new(most - most / 4),
        }
    }

    /// Waits for a place, which is free again when the result is dropped.
    pub async fn acquire<'a>(&'a self, first: &'a FirstRequest) -> [SemaphorePermit<'a>; 2] {
        let right = tokio::select! {
            biased;
            permit = first.0.acquire() => permit,
            permit = self.further.acquire() => permit,
        };
        [right, self.any.acquire().await].map(|it| it.expect("they are never closed"))
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_partition_whose_requests_hang_leaves_places_for_others() {
        let limit = RequestLimit::new(12);
        let partitions: [FirstRequest; 4] = Default::default();
        let take_all = |first| Vec::from_iter(from_fn(|| limit.acquire(first).now_or_never()));
        let taken = partitions.each_ref().map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [10, 1, 1, 0]);
        drop(taken);
        assert_eq!(take_all(&partitions[3]).len(), 10);
    }
}
