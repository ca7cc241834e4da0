//! Decides when the Kafka client may fetch a partition. The client bounds only each partition's own queue,
//! so hundreds of backlogs would fill the memory. A process therefore has a few *turns*. A turn lets one
//! partition keep fetched records in the client while its worker is full.
//!
//! # Invariants
//!
//! - A partition whose worker takes no more records either has a turn, or is paused. A pause drops what
//!   the client has fetched, and the client fetches it again later.
//! - A turn ends after [`TURN`], once the worker reads no more, or when the handler fails. It is renewed if
//!   nobody waits, so a process with few partitions never pauses one.
//! - A paused partition asks for a turn only when it has room, so a stuck one holds up no other.
//!
//! # Example
//!
//! With one turn, and backlogs in partitions A and B:
//!
//! | event | A | B |
//! |---|---|---|
//! | A's worker is full | has the turn | open |
//! | B's worker is full | has the turn | paused |
//! | B has applied some records | has the turn | queued |
//! | A's turn ends | paused | has the turn |
//! | B has caught up | has the turn | open |

use std::{
    future::pending,
    time::{Duration, Instant},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::{
    sync::{AcquireError, Semaphore, SemaphorePermit},
    time::sleep_until,
};

/// Each change of turn fetches a batch twice, so it should be rare.
const TURN: Duration = Duration::from_secs(2);

/// A partition that reads no record for so long has caught up, or has enough for its slow handler.
const QUIET: Duration = Duration::from_millis(250);

/// Whether a worker takes more records.
#[derive(Clone, Copy, PartialEq)]
pub enum Demand {
    /// It has room for another record.
    Room,
    /// It has as many unsettled records as one partition may have.
    Full,
    /// It is full, and so is the process. Passing the turn on would only fetch more that finds no room.
    OverBudget,
    /// It is full, and its first record has failed.
    Blocked,
}

enum FetchState<'a> {
    /// The worker takes each record at once, so none waits in the client.
    Open,
    Turn {
        _permit: SemaphorePermit<'a>,
        ends_at: Instant,
    },
    Paused,
    /// Paused, and waiting for a turn.
    Queued(BoxFuture<'a, Result<SemaphorePermit<'a>, AcquireError>>),
}

pub struct FetchControl<'a> {
    turns: &'a Semaphore,
    state: FetchState<'a>,
    /// Since when the worker has read no record. `None` until the first one after a pause.
    quiet_since: Option<Instant>,
    demand: Demand,
}

impl<'a> FetchControl<'a> {
    pub fn new(turns: &'a Semaphore) -> Self {
        FetchControl {
            turns,
            state: FetchState::Open,
            quiet_since: None,
            demand: Demand::Room,
        }
    }

    pub fn has_turn(&self) -> bool {
        matches!(self.state, FetchState::Turn { .. })
    }

    pub fn must_pause(&self) -> bool {
        matches!(self.state, FetchState::Paused | FetchState::Queued(_))
    }

    /// Ends, takes or requests a turn. The caller then applies [`FetchControl::must_pause`] to the client.
    /// `has_read`: records have come since the last call.
    pub fn update(&mut self, demand: Demand, has_read: bool, now: Instant) {
        if has_read || self.demand != demand {
            self.quiet_since = Some(now);
        }
        self.demand = demand;
        if self
            .turn_end()
            .is_some_and(|end| end <= now || demand == Demand::Blocked)
        {
            // Dropping the permit passes the turn to the first partition that waits. If none waits, a full
            // worker takes it again below.
            self.state = FetchState::Open;
            self.quiet_since = Some(now);
        }
        self.state = match (&self.state, demand) {
            (FetchState::Open, Demand::Full | Demand::OverBudget | Demand::Blocked) => {
                match self.turns.try_acquire() {
                    Ok(permit) => begin_turn(permit, now),
                    Err(_) => FetchState::Paused,
                }
            }
            (FetchState::Paused, Demand::Room) => FetchState::Queued(self.turns.acquire().boxed()),
            _ => return,
        };
    }

    /// Waits until a turn begins or is over. [`FetchControl::update`] must follow. Cancel-safe.
    pub async fn changed(&mut self) {
        if let Some(end) = self.turn_end() {
            sleep_until(end.into()).await;
        } else if let FetchState::Queued(turn) = &mut self.state {
            let permit = turn.await.expect("it is never closed");
            self.state = begin_turn(permit, Instant::now());
            self.quiet_since = None;
        } else {
            pending().await
        }
    }

    /// Returns when the turn ends unless another record comes. `None`: the partition has no turn.
    fn turn_end(&self) -> Option<Instant> {
        let FetchState::Turn { ends_at, .. } = self.state else {
            return None;
        };
        // A worker that is over budget reads nothing, yet it keeps its turn to the end.
        let quiet_since = self
            .quiet_since
            .filter(|_| self.demand != Demand::OverBudget);
        Some(quiet_since.map_or(ends_at, |since| ends_at.min(since + QUIET)))
    }
}

fn begin_turn(permit: SemaphorePermit<'_>, now: Instant) -> FetchState<'_> {
    FetchState::Turn {
        _permit: permit,
        ends_at: now + TURN,
    }
}

#[cfg(test)]
mod tests {
    use super::{Demand::*, *};

    #[test]
    fn a_turn_passes_on_when_it_is_over_or_of_no_use() {
        for (demand, after) in [
            (OverBudget, TURN),
            (Full, QUIET),
            (Room, QUIET),
            (Blocked, Duration::ZERO),
        ] {
            let turns = Semaphore::new(1);
            let now = Instant::now();
            let [mut a, mut b] = [&turns, &turns].map(FetchControl::new);
            a.update(Full, true, now);
            b.update(Full, true, now);
            b.update(Room, false, now);
            assert!(b.changed().now_or_never().is_none());
            assert!(!a.must_pause() && b.must_pause());

            a.update(demand, false, now);
            a.update(demand, false, now + after);
            assert!(b.changed().now_or_never().is_some() && !b.must_pause());
            assert_eq!(a.must_pause(), demand != Room);
        }
    }

    #[test]
    fn a_turn_is_renewed_if_nobody_waits() {
        let turns = Semaphore::new(1);
        let mut alone = FetchControl::new(&turns);
        alone.update(Full, true, Instant::now());
        alone.update(Full, false, Instant::now() + TURN);
        assert!(alone.turn_end() > Some(Instant::now() + TURN / 2));
        assert!(!alone.must_pause() && turns.available_permits() == 0);
    }
}
