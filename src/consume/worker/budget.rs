//! Bounds the memory of unsettled records over all partitions of a process. They wait in two places:
//!
//! - In a partition's worker, where they stay until they are settled. Each partition may fill an equal
//!   share of [`RESERVED_BYTES`], and more while all together have less than [`COMMON_BYTES`]. So
//!   partitions whose handler fails can use up the common bytes, but not the share of another.
//! - In the Kafka client, which fetches whole batches of a few megabytes. A partition needs one of
//!   [`TURNS`] to keep records there.
//!
//! The test for room comes before a record is read, so a record of any size passes.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use tokio::{sync::Semaphore, time::sleep};

const RESERVED_BYTES: usize = 8 << 20;
const COMMON_BYTES: usize = 32 << 20;
/// A partition with a turn reads on until the process has this many bytes, because a worker with more records needs
/// fewer transactions for them.
const BYTES_WITH_TURN: usize = 48 << 20;
const TURNS: usize = 16;

const BETWEEN_STARTS: Duration = Duration::from_millis(5);

pub struct ReadBudget {
    partitions: AtomicUsize,
    /// The unsettled records in all workers.
    bytes: AtomicUsize,
    /// A permit is a turn. The semaphore is fair, so no partition starves.
    turns: Semaphore,
    starting: Semaphore,
}

impl Default for ReadBudget {
    fn default() -> Self {
        ReadBudget {
            partitions: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            turns: Semaphore::new(TURNS),
            starting: Semaphore::new(1),
        }
    }
}

impl ReadBudget {
    /// Lets partitions begin to read one after the other. If hundreds began at once, the Kafka clients
    /// would fetch a batch for each before its worker could pause it.
    pub async fn wait_to_start(&self) {
        let _alone = self.starting.acquire().await;
        sleep(BETWEEN_STARTS).await;
    }

    pub fn turns(&self) -> &Semaphore {
        &self.turns
    }

    pub fn add_partition(&self) -> BudgetShare<'_> {
        self.partitions.fetch_add(1, Relaxed);
        BudgetShare {
            budget: self,
            bytes: 0,
        }
    }
}

/// What one partition uses of the budget. Dropping it frees that.
pub struct BudgetShare<'a> {
    budget: &'a ReadBudget,
    bytes: usize,
}

impl BudgetShare<'_> {
    pub fn set_used(&mut self, bytes: usize) {
        // The addition wraps too, so this also subtracts.
        let difference = bytes.wrapping_sub(self.bytes);
        self.budget.bytes.fetch_add(difference, Relaxed);
        self.bytes = bytes;
    }

    pub fn has_common_bytes(&self) -> bool {
        self.budget.bytes.load(Relaxed) < COMMON_BYTES
    }

    /// Whether a partition with so many bytes may read another record.
    pub fn allows(&self, bytes: usize, has_turn: bool) -> bool {
        let budget = self.budget;
        let most = if has_turn {
            BYTES_WITH_TURN
        } else {
            COMMON_BYTES
        };
        budget.bytes.load(Relaxed) < most
            || bytes <= RESERVED_BYTES / budget.partitions.load(Relaxed)
    }

    /// Returns how many records a partition may read beyond its share. It wants one for each failure of its first
    /// record, because the results of later ones distinguish a bad event from an outage. In an outage all partitions
    /// ask for such records, so each gets only one once memory is short.
    pub fn spare_records(&self, wanted: u32) -> u32 {
        if self.budget.bytes.load(Relaxed) < 2 * COMMON_BYTES {
            return wanted;
        }
        wanted.min(1)
    }
}

impl Drop for BudgetShare<'_> {
    fn drop(&mut self) {
        self.set_used(0);
        self.budget.partitions.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_that_settle_nothing_leave_each_other_a_share() {
        const RECORD: usize = 20_000;
        let budget = ReadBudget::default();
        let mut shares = Vec::from_iter((0..1000).map(|_| budget.add_partition()));
        for share in &mut shares {
            while share.allows(share.bytes, false) {
                share.set_used(share.bytes + RECORD);
            }
            assert!(share.bytes >= RECORD);
        }
        assert!(budget.bytes.load(Relaxed) <= COMMON_BYTES + 1000 * RECORD);
        drop(shares);
        assert_eq!(budget.bytes.load(Relaxed), 0);
    }
}
