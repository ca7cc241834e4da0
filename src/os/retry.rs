//! The loop that keeps publishers and consumers going. A transient failure is logged once, and the
//! next attempt follows after a pause. A fatal error ends the loop.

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

/// The result of an attempt. With `Break` the work is done, and with `Continue` the next attempt
/// follows at once.
pub type Attempted = Result<ControlFlow<()>, Failure>;

pub(crate) trait Retried {
    /// Makes one attempt, which is never cancelled, so it can finish what it has begun. It resets
    /// `pauses` when it makes progress.
    async fn attempt(&mut self, pauses: &mut Backoff) -> Attempted;

    /// Records the error for `/ready`. Returns whether it is new, and so worth a warning.
    fn failed(&mut self, error: &str) -> bool;

    fn pause(&mut self, pauses: &mut Backoff) -> Duration {
        pauses.pause()
    }
}

/// Returns whether the work is done. Otherwise a stop was requested between two attempts.
pub(crate) async fn keep_trying(
    work: &mut impl Retried,
    mut pauses: Backoff,
    stop_requested: &CancellationToken,
) -> Result<bool, Stop> {
    while !stop_requested.is_cancelled() {
        let error = match work.attempt(&mut pauses).await {
            Ok(ControlFlow::Break(())) => return Ok(true),
            Ok(ControlFlow::Continue(())) => continue,
            Err(Failure::Fatal(fatal)) => return Err(fatal),
            Err(Failure::Transient(error)) => format!("{error:#}"),
        };
        if work.failed(&error) {
            warn!("{error}; trying again");
        } else {
            debug!("{error}; trying again");
        }
        until(stop_requested, sleep(work.pause(&mut pauses))).await;
    }
    Ok(false)
}
