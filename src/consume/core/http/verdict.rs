//! What the response to an HTTP request means for its event, be it a record or a dead letter.
//!
//! | response | verdict |
//! |---|---|
//! | success | applied |
//! | 409 | retry for a while, at most for `retry_limit`, then failed |
//! | any other permanent error | failed |
//! | a transient error | retry until the event is blamed, then failed |
//!
//! An event is *blamed* if it keeps failing while others succeed or fail permanently; both show that the handler
//! works. After `retry_limit`, one event is blamed whatever the others do.

use std::time::{Duration, Instant};

use super::EventRef;
use crate::{
    consume::core::{
        blame::{CallNumber, FailureHistory, HandlerHealth},
        scheduler::DeadLetterScheduler,
        store::CallResult,
    },
    core::dead_letter::messages::Fault,
};

/// How long status 409 is retried. By the draft of `Idempotency-Key` it means that an earlier request
/// is still at work, which is likely only after a request that failed.
const CONFLICT_WAIT: Duration = Duration::from_secs(5);
const CONFLICT_WAIT_AFTER_FAILURE: Duration = Duration::from_secs(300);

pub enum RequestVerdict {
    Applied,
    /// A record becomes a dead letter, and a dead letter uses up a retry.
    Failed(Fault),
    /// The request is repeated after a pause, and nothing is stored.
    Retry(FailureHistory),
}

pub struct SentRequest {
    pub event: EventRef,
    /// The number of its request. An answer can blame only those events that first failed before it began.
    pub call: CallNumber,
    /// The earlier transient failures and postponed requests of its event. `None`: this is its first request.
    pub failures: Option<FailureHistory>,
}

impl SentRequest {
    /// Returns the verdict, and counts the result in `health` and `scheduler`.
    /// After it has failed for `retry_limit`, an event is blamed even in an outage.
    pub fn judge(
        &self,
        result: CallResult,
        health: &mut HandlerHealth,
        scheduler: &mut DeadLetterScheduler,
        retry_limit: Duration,
        now: Instant,
    ) -> RequestVerdict {
        let before = self.failures.as_ref();
        match result {
            CallResult::Applied => {
                // An answer, even a refusal, shows that the handler works, so other events can be blamed.
                // A success after failures shows that it is flaky, and blame then takes more tries.
                health.record_answer(self.call);
                if let EventRef::DeadLetter(id) = self.event {
                    // This records the recovery too, and then discounts the failures of the other dead letters.
                    scheduler.record_success(id, health);
                } else if let Some(history) = before {
                    health.record_recovery(history);
                }
                RequestVerdict::Applied
            }
            CallResult::Permanent(it)
                if it.code == "409" && self.may_await_conflict(retry_limit, now) =>
            {
                RequestVerdict::Retry(FailureHistory::postponed(before, now))
            }
            CallResult::Permanent(fault) => {
                health.record_answer(self.call);
                RequestVerdict::Failed(fault)
            }
            CallResult::Transient(fault) => {
                // A dead letter has failed before, so only a record's failure counts towards an outage.
                let history = match self.event {
                    EventRef::Offset(_) => health.record_request_failure(before, now, retry_limit),
                    EventRef::DeadLetter(id) => {
                        scheduler.count_transient_failure(id, health, now, retry_limit)
                    }
                };
                if history.is_blamed() {
                    return RequestVerdict::Failed(fault);
                }
                RequestVerdict::Retry(history)
            }
        }
    }

    /// Whether status 409 is still retried. The time counts from the event's first failure, or else from its first
    /// 409. A rate limit starts it again.
    fn may_await_conflict(&self, retry_limit: Duration, now: Instant) -> bool {
        self.failures.is_none_or(|history| {
            // A 409 or a rate limit postpones an event and is no try. So 0 means that no request has failed.
            let longest = match history.tries() {
                0 => CONFLICT_WAIT,
                _ => CONFLICT_WAIT_AFTER_FAILURE,
            };
            history.failing_for(now) < longest.min(retry_limit)
        })
    }
}
