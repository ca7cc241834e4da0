//! The thread that takes a producer's reports out of librdkafka and hands them to the context.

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

/// One call of `poll` hands over reports as they come, for so long. The thread ends between two calls.
const POLL: Duration = Duration::from_millis(100);

pub struct Poller {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Poller {
    pub fn start(
        client: Arc<Client<BaseProducer<Context>>>,
        mut bootstrap: Bootstrap,
    ) -> KafkaResult<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let poll = move || {
            while !is_stopped.load(Relaxed) {
                client.poll(POLL);
                bootstrap.tend(client.client(), Instant::now());
            }
        };
        let thread = thread::Builder::new()
            .name("kafka-reports".into())
            .spawn(poll);
        let thread =
            thread.map_err(|_| KafkaError::ClientCreation("cannot start a thread".into()))?;
        let thread = Some(thread);
        Ok(Poller { stop, thread })
    }

    /// The thread ended unexpectedly.
    pub fn is_over(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            // Its panic was seen as its end already.
            let _ = thread.join();
        }
    }
}
