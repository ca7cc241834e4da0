//! The loop that keeps publishers and consumers going: a transient failure is logged once and followed by a pause and the
//! next attempt; a stop ends it.

use std::{ops::ControlFlow, time::Duration};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::{
    base::{
        backoff::Backoff,
        error::{Failure, Stop},
    },
    os::shutdown::until,
};

/// `Break`: the work is done. `Continue`: the next attempt follows at once.
pub type Attempted = Result<ControlFlow<()>, Failure>;

pub(crate) trait Retried {
    /// It is never cancelled, so it can finish what it has begun. It resets `pauses` when it makes progress.
    async fn attempt(&mut self, pauses: &mut Backoff) -> Attempted;

    /// Records the error for `/ready`. Returns whether it is new, and so worth a warning.
    fn failed(&mut self, error: &str) -> bool;

    fn pause(&mut self, pauses: &mut Backoff) -> Duration {
        pauses.pause()
    }
}

/// Returns whether the work is done. Otherwise `stop` came between two attempts.
pub(crate) async fn keep_trying(
    work: &mut impl Retried,
    mut pauses: Backoff,
    stop: &CancellationToken,
) -> Result<bool, Stop> {
    while !stop.is_cancelled() {
        let error = match work.attempt(&mut pauses).await {
            Ok(ControlFlow::Break(())) => return Ok(true),
            Ok(ControlFlow::Continue(())) => continue,
            Err(Failure::Fatal(stop)) => return Err(stop),
            Err(Failure::Transient(error)) => format!("{error:#}"),
        };
        if work.failed(&error) {
            warn!("{error}; trying again");
        } else {
            debug!("{error}; trying again");
        }
        until(stop, sleep(work.pause(&mut pauses))).await;
    }
    Ok(false)
}
