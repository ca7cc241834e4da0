//! librdkafka runs a producer's callbacks only while its `poll` is being called. So each producer has a
//! thread that does nothing else. The callbacks themselves are in `context.rs`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rdkafka::{
    error::{KafkaError, KafkaResult},
    producer::{BaseProducer, Producer as _},
};

use super::context::Context;
use crate::kafka::{Bootstrap, Client};

/// How long one call of `poll` lasts. It runs each callback as soon as that is due, so this adds no
/// latency. The thread can end only between two calls.
const POLL_FOR: Duration = Duration::from_millis(100);

/// One producer's polling thread, which ends when this is dropped.
pub struct Poller {
    should_end: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Poller {
    /// Starts the thread. Between two polls it also calls `bootstrap`, which gives addresses to a
    /// client that has lost those of all brokers.
    pub fn start(
        client: Arc<Client<BaseProducer<Context>>>,
        mut bootstrap: Bootstrap,
    ) -> KafkaResult<Self> {
        let should_end = Arc::new(AtomicBool::new(false));
        let flag = should_end.clone();
        let poll = move || {
            while !flag.load(Relaxed) {
                client.poll(POLL_FOR);
                bootstrap.tend(client.client(), Instant::now());
            }
        };
        let thread = thread::Builder::new()
            .name("kafka-reports".into())
            .spawn(poll);
        let thread =
            thread.map_err(|_| KafkaError::ClientCreation("cannot start a thread".into()))?;
        let thread = Some(thread);
        Ok(Poller { should_end, thread })
    }

    /// Returns whether the thread has ended, which before the drop only a panic can cause.
    pub fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.should_end.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            // `has_ended` has shown a panic already.
            let _ = thread.join();
        }
    }
}
