//! Shares a handler's [`RequestWindow`] among the tasks of its partitions and requests, and gives it the time.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tracing::warn;

use crate::consume::core::{
    http::RequestRoom,
    request_window::{RequestEnd, RequestStart, RequestWindow, ShareId},
};

/// A service that hangs causes a cut after each `timeout`, and a growing queue is reported again and again.
const BETWEEN_WARNINGS: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub struct SharedWindow(Arc<Mutex<WindowState>>);

#[derive(Debug)]
struct WindowState {
    window: RequestWindow,
    warned_at: Option<Instant>,
}

/// One partition's access to the window.
#[derive(Clone, Debug)]
pub struct WindowShare {
    shared: SharedWindow,
    id: ShareId,
}

/// Counts in the window until it is dropped, also by a task that is aborted.
pub struct OpenRequest {
    share: WindowShare,
    start: Option<RequestStart>,
}

impl SharedWindow {
    pub fn new(window: RequestWindow) -> Self {
        let warned_at = None;
        SharedWindow(Arc::new(Mutex::new(WindowState { window, warned_at })))
    }

    fn lock(&self) -> MutexGuard<'_, WindowState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn size(&self) -> usize {
        self.lock().window.size()
    }

    pub fn new_share(&self, topic: &str) -> WindowShare {
        WindowShare {
            shared: self.clone(),
            id: self.lock().window.new_share(topic),
        }
    }
}

impl WindowShare {
    pub fn open_request(&self) -> OpenRequest {
        self.shared.lock().window.open(self.id);
        OpenRequest {
            share: self.clone(),
            start: None,
        }
    }
}

impl RequestRoom for WindowShare {
    fn room(&self) -> usize {
        self.shared.lock().window.room(self.id, Instant::now())
    }
}

impl OpenRequest {
    pub fn begin(&mut self) {
        let WindowShare { shared, id } = &self.share;
        self.start = Some(shared.lock().window.begin(*id, Instant::now()));
    }

    /// Records the result. `consumer` is the name for a warning.
    pub fn end(self, end: RequestEnd, consumer: &str) {
        let Some(start) = self.start else {
            return;
        };
        let now = Instant::now();
        let mut state = self.share.shared.lock();
        let hidden_queue = state.window.detect_hidden_queue(start, end, now);
        let is_cut = state.window.record(start, end, now);
        let keeps_timing_out = is_cut && end == RequestEnd::TimedOut;
        let may_warn = state
            .warned_at
            .is_none_or(|at| now >= at + BETWEEN_WARNINGS);
        if !may_warn || (hidden_queue.is_none() && !keeps_timing_out) {
            return;
        }
        state.warned_at = Some(now);
        let window = state.window.size();
        drop(state);
        match hidden_queue {
            Some(mean) => warn!(
                consumer,
                window,
                mean_seconds = mean.as_secs(),
                "some requests take longer and longer while later ones succeed; if one replica of the service is \
                 slower, balance by least connections, or set consumer.max_requests to about twice the service's \
                 workers, divided among the walpost processes"
            ),
            None => warn!(
                consumer,
                window,
                "requests keep timing out; if the service is overloaded, set consumer.max_requests to about \
                 twice its workers, divided among the walpost processes"
            ),
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let WindowShare { shared, id } = &self.share;
        shared.lock().window.close(*id, self.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_are_dropped_without_a_result_free_their_room() {
        let share = SharedWindow::new(RequestWindow::fixed(2)).new_share("orders");
        let mut requests = [share.open_request(), share.open_request()];
        requests[1].begin();
        assert_eq!(share.room(), 0);
        drop(requests);
        assert_eq!(share.room(), 2);
    }
}
