//! Narrows the search for an id among millions of sorted events, in which each step would miss the CPU's cache.
//!
//! Ids are digests, so they spread evenly. The index divides their range into equal buckets, and keeps
//! where each bucket begins among the events.

use std::ops::Range;

use super::event::Digest;

const EVENTS_PER_BUCKET: usize = 16;

pub struct IdIndex {
    /// The first event of each bucket, and then the number of events.
    starts: Vec<u32>,
}

impl IdIndex {
    pub fn new(ids: impl ExactSizeIterator<Item = Digest>) -> IdIndex {
        IdIndex::with_bucket_size(ids, EVENTS_PER_BUCKET)
    }

    /// Each bucket takes four bytes, and has about `size` events.
    pub fn with_bucket_size(ids: impl ExactSizeIterator<Item = Digest>, size: usize) -> IdIndex {
        let buckets = ids.len() / size + 1;
        let mut starts = vec![0; buckets + 1];
        for id in ids {
            starts[bucket_of(id, buckets) + 1] += 1;
        }
        for bucket in 0..buckets {
            starts[bucket + 1] += starts[bucket];
        }
        IdIndex { starts }
    }

    /// All events before this range have a lower id, and all after it a higher one.
    pub fn candidates(&self, id: Digest) -> Range<usize> {
        let bucket = bucket_of(id, self.starts.len() - 1);
        self.starts[bucket] as usize..self.starts[bucket + 1] as usize
    }
}

fn bucket_of(id: Digest, buckets: usize) -> usize {
    ((u128::from(id.get()) * buckets as u128) >> u64::BITS) as usize
}

#[cfg(test)]
mod tests {
    use super::{super::event::digest, *};

    #[test]
    fn the_candidates_are_few_and_lie_between_lower_and_higher_ids() {
        for count in [0, 1, 16, 1000] {
            // Each id is there twice.
            let mut ids = Vec::from_iter((0..count).map(|number| digest(number / 2)));
            ids.sort_unstable();
            let index = IdIndex::new(ids.iter().copied());
            for id in (0..1000).map(digest).chain([Digest::MIN, Digest::MAX]) {
                let range = index.candidates(id);
                assert!(range.len() < 100);
                assert!(ids[..range.start].iter().all(|it| *it < id));
                assert!(ids[range.end..].iter().all(|it| *it > id));
            }
        }
    }
}
