//! Makes batches smaller when a topic refuses them although it accepts each of their records.

use tracing::info;

/// In bytes: batches are not made smaller, unless a topic's limit is.
const SMALLEST: u32 = 16 << 10;

/// A probe takes a round trip. Smaller batches clear more records than this sooner.
const MANY_OVERSIZED: usize = 256;

pub struct BatchSize {
    /// In bytes.
    configured: u32,
    reduced: Option<u32>,
    /// Records of the present main producer whose batch was refused for its size.
    oversized_records: usize,
    /// Each record of such a batch was then delivered alone.
    is_too_large: bool,
}

impl BatchSize {
    pub fn new(configured: u32) -> Self {
        BatchSize {
            configured,
            reduced: None,
            oversized_records: 0,
            is_too_large: false,
        }
    }

    /// Returns the next producer's `batch.size`, if that is not the configured one.
    pub fn reduced(&self) -> Option<u32> {
        self.reduced
    }

    pub fn reset(&mut self) {
        self.reduced = None;
    }

    /// Halves the size, or lowers it to `limit`, the smallest limit of any topic. Returns false if
    /// batches cannot be smaller.
    pub fn halve(&mut self, limit: Option<u32>) -> bool {
        let size = self.reduced.unwrap_or(self.configured);
        let smallest = limit.map_or(SMALLEST, |limit| SMALLEST.min(limit / 2).max(1));
        if size <= smallest {
            return false;
        }
        // A batch has a header, so a size that equals the limit may have to be halved again.
        let half = (size / 2).min(limit.unwrap_or(u32::MAX)).max(smallest);
        info!(
            batch_size = half,
            "batches are larger than a topic accepts; making smaller ones"
        );
        self.reduced = Some(half);
        true
    }

    pub fn on_oversized_record(&mut self) {
        self.oversized_records += 1;
    }

    pub fn has_many_oversized(&self) -> bool {
        self.oversized_records > MANY_OVERSIZED
    }

    /// Notes that no record of an oversized batch was too large by itself.
    pub fn on_batch_cleared(&mut self) {
        self.is_too_large = true;
    }

    pub fn take_too_large(&mut self) -> bool {
        std::mem::take(&mut self.is_too_large)
    }

    pub fn on_new_producer(&mut self) {
        self.oversized_records = 0;
    }

    pub fn on_new_stream(&mut self) {
        (self.oversized_records, self.is_too_large) = (0, false);
    }
}
