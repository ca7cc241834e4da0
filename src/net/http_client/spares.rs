//! Bounds the attempts to connect that no request waits for.
//!
//! A request that finds no idle connection begins an attempt. If it gets a kept connection first, the pool finishes
//! the attempt in a task of its own: it has become a *spare*. Behind a full proxy, each request would leave one, and the
//! proxy would have to work through all of them, expired or not, before it served a new connection. Closing them at
//! once is no better, because they stay in the proxy's queue. So no attempt begins while many spares are under way.

use std::{
    future::{pending, poll_fn},
    task::Poll,
    time::Duration,
};

use anyhow::bail;
use tokio::{sync::Semaphore, time::timeout};

/// More than one, so that a single handshake that hangs holds up no other.
const MOST_SPARES: usize = 8;

tokio::task_local! {
    /// Is set while a request polls its attempt. The pool has no other sign of a spare.
    static IN_REQUEST: ();
}

/// Runs a request of a pool whose attempts pass through [`Spares::limit`].
pub async fn as_request<T>(request: impl Future<Output = T>) -> T {
    IN_REQUEST.scope((), request).await
}

/// Needs no waker, because the spare's new task begins with a poll.
async fn until_spare() {
    poll_fn(|_| (IN_REQUEST.try_with(|()| Poll::Pending)).unwrap_or(Poll::Ready(()))).await
}

pub struct Spares {
    /// Each spare holds one, or waits for one ahead of later attempts.
    permits: Semaphore,
    /// After this time an attempt begins anyway: the spares may hang although the server is back.
    longest_wait: Duration,
}

impl Spares {
    pub fn new(longest_wait: Duration) -> Self {
        Spares {
            permits: Semaphore::new(MOST_SPARES),
            longest_wait,
        }
    }

    /// Runs `attempt` once few spares are under way, unless its request gets a kept connection before that.
    pub async fn limit<T>(
        &self,
        attempt: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            biased;
            () = until_spare() => bail!("the request has another connection"),
            _ = timeout(self.longest_wait, self.permits.acquire()) => {}
        }
        let count_as_spare = async {
            until_spare().await;
            let _permit = self.permits.acquire().await;
            pending().await
        };
        tokio::select! {
            biased;
            result = attempt => result,
            never = count_as_spare => never,
        }
    }
}
