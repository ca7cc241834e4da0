//! Bounds the memory of unsettled records over all partitions of a process. They wait in two places:
//!
//! - In a partition's worker, until they are settled. Each partition may fill an equal share of
//!   [`GUARANTEED_BYTES`]. Backlogs get more until all together have [`BACKLOG_BYTES`]. The rest, up to
//!   [`MOST_BYTES`], is for partitions that have caught up or have a turn.
//! - In the Kafka client, which fetches whole batches of a few megabytes. A partition needs one of
//!   [`TURNS`] to keep records there.
//!
//! Each `[[consumer]]` has an equal part of all these, so one whose handler fails takes nothing from another.
//! It may borrow unused turns, but no bytes, because a worker cannot give records back.
//!
//! The test for room comes before a record is read, so a record of any size passes. Workers test and
//! count without a lock, so each thread can exceed a limit by one step.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::sleep,
};

use crate::consume::core::ReadWindow;

const GUARANTEED_BYTES: usize = 8 << 20;
const BACKLOG_BYTES: usize = 44 << 20;
const MOST_BYTES: usize = 48 << 20;
/// Above this many bytes in the process, a failing partition gets only one spare record.
const BYTES_WITH_SPARES: usize = 64 << 20;
pub const TURNS: usize = 16;

/// Kafka sends a whole batch for each refill, often a megabyte. So backlogs wait rather than take less than this.
const SMALLEST_REFILL: usize = 192 << 10;
/// Such a batch fits, with the overhead of its records.
const LARGEST_REFILL: usize = 2 << 20;

/// A partition with a turn gets at least one of so many shares of its consumer's bytes. For the only consumer of a
/// process, that is a full window.
const MOST_SHARES: usize = 64;

const BETWEEN_STARTS: Duration = Duration::from_millis(5);

pub struct ReadBudget {
    consumers: BTreeMap<String, ConsumerUsage>,
    turns: AtomicUsize,
    starting: Mutex<()>,
}

/// What all topics of one `[[consumer]]` use.
#[derive(Default)]
struct ConsumerUsage {
    partitions: AtomicUsize,
    /// The partitions that have not caught up.
    backlogs: AtomicUsize,
    /// The unsettled records in the workers, and the room that is reserved for refills.
    bytes: AtomicUsize,
    turns: AtomicUsize,
    /// The first of the paused partitions that need records holds this lock. It is fair, so none starves.
    queue: Mutex<()>,
}

/// Adds one to a counter until it is dropped.
pub struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    fn new(counter: &'a AtomicUsize) -> Self {
        counter.fetch_add(1, Relaxed);
        Counted(counter)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl ReadBudget {
    /// `consumers`: the names of the `[[consumer]]` sections that the process runs.
    pub fn new(consumers: impl Iterator<Item = String>) -> Self {
        let consumers = consumers.map(|name| (name, ConsumerUsage::default()));
        ReadBudget {
            consumers: consumers.collect(),
            turns: AtomicUsize::new(0),
            starting: Mutex::default(),
        }
    }

    /// Lets partitions begin to read one after the other. If hundreds began at once, the Kafka clients
    /// would fetch a batch for each before its worker could pause it.
    pub async fn wait_to_start(&self) {
        let _alone = self.starting.lock().await;
        sleep(BETWEEN_STARTS).await;
    }

    /// Counts a partition from its assignment on, so that those which start first leave room for it.
    pub fn count_partition(&self, consumer: &str) -> Counted<'_> {
        Counted::new(&self.consumers[consumer].partitions)
    }

    pub fn new_share(&self, consumer: &str) -> BudgetShare<'_> {
        let consumer = &self.consumers[consumer];
        BudgetShare {
            budget: self,
            consumer,
            used: 0,
            reserved: 0,
            turn: None,
            backlog: Some(Counted::new(&consumer.backlogs)),
        }
    }

    /// Returns one consumer's part of a limit.
    fn part_of(&self, limit: usize) -> usize {
        (limit / self.consumers.len()).max(1)
    }
}

/// What one partition uses of the budget. Dropping it frees that.
pub struct BudgetShare<'a> {
    budget: &'a ReadBudget,
    consumer: &'a ConsumerUsage,
    used: usize,
    /// During a refill, the bytes that the worker may have in any case. Otherwise 0.
    reserved: usize,
    /// A turn counts for the process and for the consumer.
    turn: Option<[Counted<'a>; 2]>,
    /// `None`: the partition has caught up since it was last resumed.
    backlog: Option<Counted<'a>>,
}

impl<'a> BudgetShare<'a> {
    pub fn set_used(&mut self, bytes: usize) {
        self.charge(bytes, self.reserved);
    }

    fn charge(&mut self, used: usize, reserved: usize) {
        let before = self.used.max(self.reserved);
        // The addition wraps too, so this also subtracts.
        let difference = used.max(reserved).wrapping_sub(before);
        self.consumer.bytes.fetch_add(difference, Relaxed);
        self.used = used;
        self.reserved = reserved;
    }

    pub fn has_caught_up(&self) -> bool {
        self.backlog.is_none()
    }

    pub fn set_caught_up(&mut self, has_caught_up: bool) {
        self.backlog = (!has_caught_up).then(|| Counted::new(&self.consumer.backlogs));
    }

    /// Whether a worker that holds `bytes` may take a record that waits anyway: in a queue's client, during a turn,
    /// or to be decoded.
    pub fn allows_in_window(&self, bytes: usize) -> bool {
        bytes < ReadWindow::MOST_BYTES && (self.is_below(MOST_BYTES) || self.is_guaranteed(bytes))
    }

    /// Whether a Kafka partition that holds `bytes` may wait for another record.
    pub fn allows_fetching(&self, bytes: usize) -> bool {
        if self.has_turn() {
            // Turns can be borrowed, but bytes cannot. Full windows would leave a small part no room for refills.
            let backlogs = self.consumer.backlogs.load(Relaxed).clamp(1, MOST_SHARES);
            return bytes < self.budget.part_of(BACKLOG_BYTES) / backlogs
                && self.allows_in_window(bytes);
        }
        let fits = self.allows_keeping(bytes) || self.is_guaranteed(bytes);
        bytes < self.reserved || (bytes < ReadWindow::MOST_BYTES && fits)
    }

    /// Whether it may take a record that the client has already fetched, and that a pause would drop.
    pub fn allows_keeping(&self, bytes: usize) -> bool {
        let most = if self.reserved > 0 {
            self.refill_bytes()
        } else {
            // All partitions may get a backlog at the same moment.
            let equal = self.divide(BACKLOG_BYTES, &self.consumer.partitions);
            equal.clamp(SMALLEST_REFILL, LARGEST_REFILL)
        };
        bytes < most && self.has_free_bytes()
    }

    /// Reserves room for a refill of a worker that holds `bytes`, if the consumer has any.
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        let fits = self.has_free_bytes();
        if fits {
            let more = self.refill_bytes().min(ReadWindow::MOST_BYTES);
            self.charge(self.used, bytes + more);
        }
        fits
    }

    /// A worker is half full on average, so twice an equal share keeps about all backlogs busy.
    fn refill_bytes(&self) -> usize {
        let equal = self.divide(BACKLOG_BYTES, &self.consumer.backlogs);
        (2 * equal).clamp(SMALLEST_REFILL, LARGEST_REFILL)
    }

    fn has_free_bytes(&self) -> bool {
        self.is_below(BACKLOG_BYTES) || (self.has_caught_up() && self.is_below(MOST_BYTES))
    }

    fn is_below(&self, limit: usize) -> bool {
        self.consumer.bytes.load(Relaxed) < self.budget.part_of(limit)
    }

    fn is_guaranteed(&self, bytes: usize) -> bool {
        bytes <= self.divide(GUARANTEED_BYTES, &self.consumer.partitions)
    }

    fn divide(&self, limit: usize, among: &AtomicUsize) -> usize {
        self.budget.part_of(limit) / among.load(Relaxed).max(1)
    }

    /// Returns how many records a partition may read beyond its share. It wants one for each failure of its first
    /// record, because the results of later ones distinguish a bad event from an outage. In an outage all partitions
    /// ask for such records, so each gets only one once memory is short.
    pub fn spare_records(&self, wanted: u32) -> u32 {
        let consumers = self.budget.consumers.values();
        let bytes = consumers.map(|it| it.bytes.load(Relaxed));
        if wanted > 1 && bytes.sum::<usize>() >= BYTES_WITH_SPARES {
            return 1;
        }
        wanted
    }

    pub fn has_turn(&self) -> bool {
        self.turn.is_some()
    }

    pub fn is_any_turn_free(&self) -> bool {
        self.budget.turns.load(Relaxed) < TURNS
    }

    /// Takes a free turn, or one of the consumer's own that another has borrowed and must now return.
    pub fn try_take_turn(&mut self) -> bool {
        let own = &self.consumer.turns;
        if self.is_any_turn_free() || own.load(Relaxed) < self.budget.part_of(TURNS) {
            self.release();
            self.turn = Some([&self.budget.turns, own].map(Counted::new));
        }
        self.has_turn()
    }

    pub fn must_return_turn(&self) -> bool {
        self.budget.turns.load(Relaxed) > TURNS
            && self.consumer.turns.load(Relaxed) > self.budget.part_of(TURNS)
    }

    /// Gives up the turn, or the room that is still reserved.
    pub fn release(&mut self) {
        self.turn = None;
        self.charge(self.used, 0);
    }

    /// Waits until the partition is the first of its consumer's that need records.
    pub fn join_queue(&self) -> impl Future<Output = MutexGuard<'a, ()>> + use<'a> {
        let BudgetShare {
            budget, consumer, ..
        } = *self;
        async move {
            budget.wait_to_start().await;
            consumer.queue.lock().await
        }
    }

    pub fn is_any_queued(&self) -> bool {
        self.consumer.queue.try_lock().is_err()
    }
}

impl Drop for BudgetShare<'_> {
    fn drop(&mut self) {
        self.charge(0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: usize = 20_000;

    fn fill(share: &mut BudgetShare) -> usize {
        while share.allows_fetching(share.used) {
            share.set_used(share.used + RECORD);
        }
        share.used
    }

    #[test]
    fn partitions_that_settle_nothing_leave_each_other_a_share_and_another_consumer_its_part() {
        let budget = ReadBudget::new(["down", "live"].map(String::from).into_iter());
        let _assigned = Vec::from_iter((0..1000).map(|_| budget.count_partition("down")));
        let mut shares = Vec::from_iter((0..1000).map(|_| budget.new_share("down")));
        assert!(shares.iter_mut().all(|share| fill(share) >= RECORD));
        let bytes = &budget.consumers["down"].bytes;
        assert!(bytes.load(Relaxed) <= BACKLOG_BYTES / 2 + 1000 * RECORD);
        assert!(fill(&mut budget.new_share("live")) >= ReadWindow::MOST_BYTES);
        drop(shares);
        assert_eq!(bytes.load(Relaxed), 0);
    }

    #[test]
    fn borrowed_turns_leave_room_for_refills_and_a_lone_consumer_fills_its_windows() {
        for (consumers, backlogs) in [(6, 48), (1, 1000)] {
            let budget = ReadBudget::new((0..consumers).map(|number| number.to_string()));
            let mut shares = Vec::from_iter((0..backlogs).map(|_| budget.new_share("0")));
            for share in &mut shares[..TURNS] {
                assert!(share.try_take_turn());
                assert_eq!(fill(share) >= ReadWindow::MOST_BYTES, consumers == 1);
            }
            assert!(
                shares[TURNS..2 * TURNS]
                    .iter_mut()
                    .all(|it| it.try_reserve(0))
            );
        }
    }

    #[test]
    fn a_consumer_borrows_turns_until_their_owner_needs_them() {
        let budget = ReadBudget::new(["bulk", "live"].map(String::from).into_iter());
        let mut bulk = Vec::from_iter((0..2 * TURNS).map(|_| budget.new_share("bulk")));
        bulk.retain_mut(BudgetShare::try_take_turn);
        assert_eq!(bulk.len(), TURNS);
        let mut live = Vec::from_iter((0..TURNS).map(|_| budget.new_share("live")));
        live.retain_mut(BudgetShare::try_take_turn);
        live.retain(|share| !share.must_return_turn());
        bulk.retain(|share| !share.must_return_turn());
        assert_eq!([bulk.len(), live.len()], [TURNS / 2; 2]);
    }
}
