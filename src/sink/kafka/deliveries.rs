//! Carries reports from librdkafka's callbacks to the event loop. All producers push into one inbox,
//! and the loop takes its whole contents at once, so many acknowledgements cost one wake-up.
//!
//! A wake-up is also saved if nothing waits for an acknowledgement. The loop then allows them to be
//! *deferred*: they stay in the inbox until something else wakes it, such as the next row or a tick.
//! A failure is never deferred.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    task::Poll,
};

use jiff::Timestamp;
use tokio::sync::Notify;

use super::client_errors::ClientErrors;
use crate::core::sink::kafka::{ClientReport, DeliveryOutcome, DeliveryReport};

/// Delivery reports in the order of their arrival.
#[derive(Default)]
pub struct DeliveryBatch {
    pub reports: Vec<DeliveryReport>,
    /// When each deferred report arrived, so that the deferral does not count as latency. The deferred
    /// reports are the first ones of `reports`.
    pub deferred_at: Vec<Timestamp>,
}

#[derive(Default)]
struct Inbox {
    batch: DeliveryBatch,
    /// Acknowledgements need not wake the loop.
    may_defer: bool,
    /// Errors that concern no record. They share the lock, because an acknowledgement outdates them.
    errors: ClientErrors,
}

/// Where all producers of the process leave their reports.
#[derive(Default)]
pub struct Deliveries {
    inbox: Mutex<Inbox>,
    wake: Notify,
}

impl Deliveries {
    /// Adds a delivery report, and wakes the loop unless the report is deferred.
    pub fn push(&self, report: DeliveryReport) {
        let mut inbox = self.lock();
        let is_acknowledged = report.outcome == DeliveryOutcome::Delivered;
        if is_acknowledged {
            inbox.errors.on_success();
        }
        let may_defer = is_acknowledged && inbox.may_defer;
        let batch = &mut inbox.batch;
        // Any earlier report that was not deferred has woken the loop, which will take this one too.
        let is_awake = batch.reports.len() > batch.deferred_at.len();
        batch.reports.push(report);
        if is_awake {
            return;
        }
        if may_defer {
            batch.deferred_at.push(Timestamp::now());
        } else {
            drop(inbox);
            self.wake_loop();
        }
    }

    /// Waits until something was reported. This is cancel-safe. A deferred acknowledgement ends the
    /// wait as soon as the task is polled, so it is handled before the event that woke the task.
    pub async fn ready(&self) {
        let mut woken = pin!(self.wake.notified());
        poll_fn(|context| {
            if self.lock().batch.deferred_at.is_empty() {
                woken.as_mut().poll(context)
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    /// Replaces the contents of `batch` with the new delivery reports, and returns the new errors. The
    /// two batches are swapped, so both sides keep their memory.
    pub fn take(&self, batch: &mut DeliveryBatch) -> Vec<ClientReport> {
        batch.reports.clear();
        batch.deferred_at.clear();
        let mut inbox = self.lock();
        std::mem::swap(&mut inbox.batch, batch);
        inbox.errors.take_reports()
    }

    /// Sets whether acknowledgements may wait until something else wakes the loop.
    pub fn set_may_defer(&self, may_defer: bool) {
        self.lock().may_defer = may_defer;
    }

    /// Notes that a broker has answered a question, which outdates earlier errors.
    pub fn on_broker_answered(&self) {
        self.lock().errors.on_success();
    }

    /// Reads or changes the errors while the inbox is locked.
    pub fn with_errors<T>(&self, access: impl FnOnce(&mut ClientErrors) -> T) -> T {
        access(&mut self.lock().errors)
    }

    pub fn wake_loop(&self) {
        self.wake.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
