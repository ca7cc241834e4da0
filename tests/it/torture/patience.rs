//! How long the last waits of a run may take. A backlog on a busy machine is no fault; a publisher that stands still, or repeats
//! without end, is one.

use std::time::{Duration, Instant};

use super::keeper::Keeper;

const ROUND: Duration = Duration::from_secs(120);
const ROUNDS: u32 = 4;

pub struct Patience {
    began: Instant,
    round: u32,
    /// When the round began.
    progress: Option<(String, i64)>,
}

impl Patience {
    pub fn new(keeper: &Keeper) -> Patience {
        Patience {
            began: Instant::now(),
            round: 1,
            progress: keeper.progress(),
        }
    }

    /// Why the wait is over, if it is.
    pub fn ends(&mut self, keeper: &Keeper) -> Option<String> {
        if self.began.elapsed() < ROUND * self.round {
            return None;
        }
        let before = std::mem::replace(&mut self.progress, keeper.progress());
        if before == self.progress {
            return Some(format!("nothing was published or confirmed for {ROUND:?}"));
        }
        self.round += 1;
        (self.round > ROUNDS).then(|| format!("it still publishes after {:?}", ROUND * ROUNDS))
    }
}
