//! Decides when the Kafka client may fetch a partition. The client bounds only each partition's own queue,
//! so hundreds of backlogs would fill the memory unless most were paused. But a pause drops what the client
//! has fetched, and Kafka must send it again. So a backlog is read in one of two ways, which both pause seldom:
//!
//! - With one of the process's few *turns*, it keeps records in the client while its worker is full.
//! - Without one, it stays paused until its worker runs low. It then gets a *refill*: it reserves much room,
//!   fills that, and is paused again at once.
//!
//! # Invariants
//!
//! - A partition whose worker takes no more records either has a turn, or is paused.
//! - Paused partitions resume in the order in which they ran low. Only one that had caught up goes first.
//! - Stuck partitions can keep all room for refills, but not all turns. So the others always go on.
//! - A partition is not paused while a turn is free.
//!
//! # Example
//!
//! With one turn, and backlogs in partitions A and B:
//!
//! | event | A | B |
//! |---|---|---|
//! | A's worker is full | has the turn | open |
//! | B's worker is full | has the turn | paused |
//! | B runs low, and reserves room | has the turn | open |
//! | A has settled nothing for some seconds | paused | open |
//! | B's worker is full | paused | has the turn |
//! | B has caught up | paused | open |

use std::{
    future::pending,
    time::{Duration, Instant},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::{
    sync::MutexGuard,
    time::{sleep, timeout},
};

use super::budget::BudgetShare;
use crate::consume::core::ReadWindow;

/// A turn passes to a waiting partition after so many settled bytes. Its end drops up to 1.5 MB.
const TURN_BYTES: usize = 4 << 20;

/// A partition that settles nothing for so long is stuck. One that has been slow before gets more time, because
/// it probably waits for a connection or the rate limit, and its successor would too.
const STUCK_AFTER: Duration = Duration::from_secs(5);
const SLOW_STUCK_AFTER: Duration = Duration::from_secs(300);

/// A partition whose worker has room for so long has caught up. A resume alone can take the client a second.
const CAUGHT_UP_AFTER: Duration = Duration::from_secs(3);

/// How often the first partition of the queue looks for room, and how often the times above are checked.
const ROOM_POLL: Duration = Duration::from_millis(20);
const TICK: Duration = Duration::from_millis(500);

/// The state of a partition's worker.
#[derive(Clone, Copy, Default)]
pub struct WorkerLoad {
    /// Its unsettled bytes, without the spare records.
    pub bytes: usize,
    /// The bytes that it has settled since the last update.
    pub settled: usize,
    /// Its first record has failed repeatedly.
    pub is_failing: bool,
}

enum FetchState<'a> {
    /// The worker takes each record at once, or has a turn.
    Open,
    Paused {
        /// The most that the worker has had during this pause.
        most_bytes: usize,
    },
    /// Paused, and waiting behind other partitions that need records.
    Queued(BoxFuture<'a, MutexGuard<'a, ()>>),
    /// Paused, and waiting for room or a turn.
    First { _place: MutexGuard<'a, ()> },
}

pub struct FetchControl<'a> {
    state: FetchState<'a>,
    /// Since when the partition is open and its worker has room.
    room_since: Option<Instant>,
    /// Since when the worker has records and has settled none.
    unsettled_since: Option<Instant>,
    /// The longest time that it took to settle anything, since it last caught up.
    slowest: Duration,
    settled_in_turn: usize,
}

impl<'a> FetchControl<'a> {
    pub fn new() -> Self {
        FetchControl {
            state: FetchState::Open,
            room_since: None,
            unsettled_since: None,
            slowest: Duration::ZERO,
            settled_in_turn: 0,
        }
    }

    pub fn must_pause(&self) -> bool {
        !matches!(self.state, FetchState::Open)
    }

    /// Decides whether the partition is paused, and returns whether the worker must read on. The caller applies
    /// [`FetchControl::must_pause`] to the client, and releases the share when it pauses.
    pub fn update(&mut self, share: &mut BudgetShare<'a>, load: WorkerLoad, now: Instant) -> bool {
        self.record_progress(load, share.has_turn(), now);
        match &mut self.state {
            FetchState::Paused { most_bytes } => {
                *most_bytes = load.bytes.max(*most_bytes);
                if needs_records(load, *most_bytes) {
                    self.state = if share.has_caught_up() && share.try_reserve(load.bytes) {
                        FetchState::Open
                    } else {
                        FetchState::Queued(share.join_queue().boxed())
                    };
                    share.set_caught_up(false);
                }
            }
            FetchState::First { .. } if share.try_reserve(load.bytes) || share.try_take_turn() => {
                self.state = FetchState::Open;
            }
            _ => {}
        }
        !self.must_pause() && self.update_open(share, load, now)
    }

    fn update_open(&mut self, share: &mut BudgetShare, load: WorkerLoad, now: Instant) -> bool {
        if share.allows_fetching(load.bytes) {
            if now - *self.room_since.get_or_insert(now) >= CAUGHT_UP_AFTER {
                // The client has no records, so the turn ends without a loss.
                share.release();
                share.set_caught_up(true);
                self.slowest = Duration::ZERO;
            }
            return true;
        }
        self.room_since = None;
        let has_turn = share.has_turn() || share.try_take_turn();
        if !has_turn || self.must_end_turn(share, load, now) {
            let most_bytes = load.bytes;
            self.state = FetchState::Paused { most_bytes };
            return false;
        }
        // A new turn may have brought more room.
        share.allows_fetching(load.bytes)
    }

    fn must_end_turn(&self, share: &BudgetShare, load: WorkerLoad, now: Instant) -> bool {
        let limit = if load.is_failing {
            STUCK_AFTER
        } else {
            (2 * self.slowest).clamp(STUCK_AFTER, SLOW_STUCK_AFTER)
        };
        let is_stuck = self.unsettled_since.is_some_and(|it| now - it >= limit);
        let is_used_up = self.settled_in_turn >= TURN_BYTES && share.is_any_queued();
        !share.is_any_turn_free() && (is_stuck || is_used_up || share.must_return_turn())
    }

    fn record_progress(&mut self, load: WorkerLoad, has_turn: bool, now: Instant) {
        if let Some(since) = self.unsettled_since.take_if(|_| load.settled > 0) {
            self.slowest = self.slowest.max(now - since);
        }
        if load.bytes > 0 {
            self.unsettled_since.get_or_insert(now);
        }
        self.settled_in_turn = if has_turn {
            self.settled_in_turn.saturating_add(load.settled)
        } else {
            0
        };
    }

    /// Waits until [`FetchControl::update`] is due although the worker has not changed. Cancel-safe.
    pub async fn wait_until_due(&mut self, share: &BudgetShare<'a>) {
        match &mut self.state {
            FetchState::Open if share.has_turn() || !share.has_caught_up() => sleep(TICK).await,
            FetchState::Open | FetchState::Paused { .. } => pending().await,
            FetchState::Queued(place) => {
                // The tick lets the caller report that it still waits.
                if let Ok(place) = timeout(TICK, place).await {
                    self.state = FetchState::First { _place: place };
                }
            }
            FetchState::First { .. } => sleep(ROOM_POLL).await,
        }
    }
}

/// Whether a paused worker runs low. Its remaining records keep the handler busy until the next ones come.
fn needs_records(load: WorkerLoad, most_bytes: usize) -> bool {
    // A failing worker never runs low, but it needs its spare records to tell a bad event from an outage.
    let has_spare = load.is_failing && load.bytes < most_bytes.min(ReadWindow::MOST_BYTES);
    has_spare || load.bytes <= (most_bytes / 3).min(ReadWindow::MOST_BYTES / 2)
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;
    use crate::consume::worker::budget::{ReadBudget, TURNS};

    const FULL: usize = ReadWindow::MOST_BYTES;

    struct Partition<'a> {
        share: BudgetShare<'a>,
        fetch: FetchControl<'a>,
        now: Instant,
    }

    impl<'a> Partition<'a> {
        fn with(budget: &'a ReadBudget, bytes: usize) -> Self {
            let mut partition = Partition {
                share: budget.new_share(""),
                fetch: FetchControl::new(),
                now: Instant::now(),
            };
            partition.is_open_after(Duration::ZERO, bytes, 0);
            partition
        }

        fn is_open_after(&mut self, time: Duration, bytes: usize, settled: usize) -> bool {
            self.now += time;
            self.share.set_used(bytes);
            let load = WorkerLoad {
                bytes,
                settled,
                is_failing: false,
            };
            self.fetch.update(&mut self.share, load, self.now);
            if self.fetch.must_pause() {
                self.share.release();
            }
            !self.fetch.must_pause()
        }

        async fn resumes_with(&mut self, bytes: usize) -> bool {
            self.is_open_after(TICK, bytes, 1);
            while matches!(self.fetch.state, FetchState::Queued(_)) {
                self.fetch.wait_until_due(&self.share).await;
            }
            self.is_open_after(TICK, bytes, 0)
        }
    }

    fn new_budget() -> ReadBudget {
        ReadBudget::new([String::new()].into_iter())
    }

    fn take_turns(budget: &ReadBudget) -> [Partition<'_>; TURNS] {
        [(); TURNS].map(|()| Partition::with(budget, FULL))
    }

    fn take_room(budget: &ReadBudget) -> Vec<BudgetShare<'_>> {
        Vec::from_iter(from_fn(|| {
            let mut share = budget.new_share("");
            share.try_reserve(0).then_some(share)
        }))
    }

    #[tokio::test]
    async fn a_backlog_without_a_turn_resumes_only_when_it_runs_low() {
        let budget = new_budget();
        let _turns = take_turns(&budget);
        let mut paused = Partition::with(&budget, FULL);
        assert!(!paused.resumes_with(FULL / 2).await);
        assert!(paused.resumes_with(FULL / 4).await);
        assert!(!paused.is_open_after(TICK, 2 * FULL, 0));
    }

    #[tokio::test]
    async fn a_turn_passes_on_when_it_is_used_up_or_its_partition_is_stuck() {
        for (time, settled) in [(TICK, TURN_BYTES), (STUCK_AFTER, 0)] {
            let budget = new_budget();
            let mut turns = take_turns(&budget);
            let _room = take_room(&budget);
            let mut waiting = Partition::with(&budget, FULL);
            assert!(!waiting.resumes_with(0).await);
            assert!(!turns[0].is_open_after(time, FULL, settled));
            // One free turn is enough.
            assert!(turns[1].is_open_after(time, FULL, settled));
            assert!(waiting.resumes_with(0).await);
        }
    }

    #[test]
    fn a_slow_partition_keeps_its_turn_while_it_keeps_its_pace() {
        let budget = new_budget();
        let mut turns = take_turns(&budget);
        assert!(turns[0].is_open_after(4 * STUCK_AFTER, FULL, TURN_BYTES));
        assert!(turns[0].is_open_after(4 * STUCK_AFTER, FULL, 0));
        assert!(!turns[0].is_open_after(4 * STUCK_AFTER, FULL, 0));
    }

    #[test]
    fn a_partition_that_had_caught_up_gets_one_refill_before_the_backlogs() {
        let budget = new_budget();
        let _turns = take_turns(&budget);
        let _room = take_room(&budget);
        let mut quiet = Partition::with(&budget, 0);
        assert!(quiet.is_open_after(CAUGHT_UP_AFTER, 0, 0));
        for is_first_burst in [true, false] {
            assert!(!quiet.is_open_after(TICK, FULL, 0));
            assert_eq!(quiet.is_open_after(TICK, 0, FULL), is_first_burst);
        }
    }
}
