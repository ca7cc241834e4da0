//! Takes a producer's reports out of librdkafka and hands them to the context.
//!
//! Waking a thread costs more than a report does. So librdkafka wakes the event loop, which takes a few
//! reports itself. Each producer also has a thread for them, which takes those of a backlog, and any that
//! the loop has left for [`POLL`], as between two streams.
//!
//! With a transactional producer only the thread does, because a commit waits for the reports outside the loop.

use std::{
    ffi::c_void,
    ptr,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle, Thread},
    time::{Duration, Instant},
};

use rdkafka::{
    ClientConfig,
    bindings::{
        rd_kafka_queue_cb_event_enable, rd_kafka_queue_destroy, rd_kafka_queue_get_main,
        rd_kafka_queue_length, rd_kafka_queue_t, rd_kafka_t,
    },
    error::{KafkaError, KafkaResult},
    producer::{BaseProducer, Producer as _},
};

use super::context::{Context, Deliveries};
use crate::kafka::{Bootstrap, Client};

/// The longest that a report waits, and that the thread takes to end.
const POLL: Duration = Duration::from_millis(100);

/// With more records in flight, the loop has enough else to do.
const MOST_FOR_THE_LOOP: i32 = 500;

/// The queue in which one producer's reports wait.
pub struct ReportQueue {
    native: *mut rd_kafka_queue_t,
    client: Arc<Client<BaseProducer<Context>>>,
    /// Whoever holds it takes reports, so that they keep their order.
    serving: Mutex<()>,
    thread: OnceLock<Thread>,
}

// SAFETY: librdkafka's handles may be used from any thread.
unsafe impl Send for ReportQueue {}
// SAFETY: each call on a queue takes its lock.
unsafe impl Sync for ReportQueue {}

impl ReportQueue {
    fn new(client: Arc<Client<BaseProducer<Context>>>) -> Self {
        ReportQueue {
            // SAFETY: the client is alive, and outlives the handle.
            native: unsafe { rd_kafka_queue_get_main(client.client().native_ptr()) },
            client,
            serving: Mutex::default(),
            thread: OnceLock::new(),
        }
    }

    fn deliveries(&self) -> &Deliveries {
        self.client.context().deliveries()
    }

    /// From now on a report that finds the queue empty wakes the event loop.
    fn attach(self: &Arc<Self>) {
        unsafe extern "C" fn wake(_: *mut rd_kafka_t, deliveries: *mut c_void) {
            // SAFETY: the client's context keeps them, and `drop` removes this callback first.
            unsafe { &*deliveries.cast::<Deliveries>() }.wake();
        }
        self.deliveries().add_queue(self.clone());
        let deliveries = ptr::from_ref(self.deliveries()).cast_mut().cast();
        // SAFETY: the handle is valid, and the callback makes no call of librdkafka.
        unsafe { rd_kafka_queue_cb_event_enable(self.native, Some(wake), deliveries) };
    }

    /// Empties the queue, or has the thread do that. It never waits.
    pub fn serve_briefly(&self) {
        if self.is_empty() {
            return;
        }
        if self.client.in_flight_count() <= MOST_FOR_THE_LOOP
            && let Ok(_alone) = self.serving.try_lock()
        {
            self.poll_until_empty();
        } else if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    fn serve(&self) {
        let _alone = self.serving.lock().unwrap_or_else(PoisonError::into_inner);
        self.poll_until_empty();
    }

    fn poll_until_empty(&self) {
        while !self.is_empty() {
            self.client.poll(Duration::ZERO);
        }
    }

    fn is_empty(&self) -> bool {
        // SAFETY: the handle is valid.
        unsafe { rd_kafka_queue_length(self.native) == 0 }
    }
}

impl Drop for ReportQueue {
    fn drop(&mut self) {
        // SAFETY: the handle is valid, and destroyed once.
        unsafe {
            rd_kafka_queue_cb_event_enable(self.native, None, ptr::null_mut());
            rd_kafka_queue_destroy(self.native);
        }
    }
}

pub struct Poller {
    queue: Arc<ReportQueue>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Poller {
    pub fn start(
        client: Arc<Client<BaseProducer<Context>>>,
        settings: &ClientConfig,
    ) -> KafkaResult<Self> {
        let mut bootstrap = Bootstrap::new(settings);
        let is_transactional = settings.get("transactional.id").is_some();
        let mut poller = Poller {
            queue: Arc::new(ReportQueue::new(client)),
            stop: Arc::default(),
            thread: None,
        };
        if !is_transactional {
            poller.queue.attach();
        }
        let queue = poller.queue.clone();
        let is_stopped = poller.stop.clone();
        let poll = move || {
            queue.thread.get_or_init(thread::current);
            while !is_stopped.load(Relaxed) {
                if is_transactional {
                    queue.client.poll(POLL);
                } else {
                    queue.serve();
                    thread::park_timeout(POLL);
                }
                bootstrap.tend(queue.client.client(), Instant::now());
            }
        };
        let thread = thread::Builder::new().name("kafka-reports".into());
        let failed = |_| KafkaError::ClientCreation("cannot start a thread".into());
        poller.thread = Some(thread.spawn(poll).map_err(failed)?);
        Ok(poller)
    }

    /// The thread ended unexpectedly.
    pub fn is_over(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.queue.deliveries().remove_queue(&self.queue);
        self.stop.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            // Its panic was seen as its end already.
            let _ = thread.join();
        }
    }
}
