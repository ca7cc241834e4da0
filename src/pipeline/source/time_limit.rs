//! How long a statement may take while a table is published.
//!
//! A silent connection looks like a slow statement, and a large table may need any time. So the limit doubles whenever it is
//! passed, and the publisher begins again with new connections.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::anyhow;
use tokio::time::{Instant, timeout_at};

/// Clones share their limit.
#[derive(Clone)]
pub struct TimeLimit {
    first: Duration,
    doublings: Arc<AtomicU32>,
}

impl TimeLimit {
    pub fn new(first: Duration) -> Self {
        TimeLimit {
            first,
            doublings: Arc::default(),
        }
    }

    fn current(&self) -> Duration {
        self.first * 2_u32.saturating_pow(self.doublings.load(Relaxed))
    }

    /// The server's own limit. It is longer, so that ours ends a statement first.
    pub fn for_server(&self) -> Duration {
        self.current() + self.first
    }

    pub fn reset(&self) {
        self.doublings.store(0, Relaxed);
    }

    pub async fn bound<T>(
        &self,
        answer: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        self.bound_since(Instant::now(), answer).await
    }

    pub async fn bound_since<T>(
        &self,
        since: Instant,
        answer: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let limit = self.current();
        timeout_at(since + limit, answer).await.unwrap_or_else(|_| {
            self.doublings.fetch_add(1, Relaxed);
            Err(anyhow!(
                "no answer from PostgreSQL for {} s; the next attempt waits twice as long",
                limit.as_secs()
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_statement_gets_its_time_in_the_end() {
        let limit = TimeLimit::new(Duration::from_secs(1));
        // It has taken five seconds, and needs a moment more.
        let attempt = || {
            limit.bound_since(Instant::now() - Duration::from_secs(5), async {
                tokio::time::sleep(Duration::from_millis(500)).await;
                Ok(())
            })
        };
        for is_in_time in [false, false, false, true] {
            assert_eq!(attempt().await.is_ok(), is_in_time);
        }
        limit.reset();
        assert!(attempt().await.is_err());
    }
}
