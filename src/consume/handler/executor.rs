//! Runs a partition's applier, the core's state machine, against the real handler. So the worker has one
//! interface for both kinds of handler.
//!
//! A function is called within a step. HTTP requests outlive the step that starts them: each is a task,
//! whose result goes back to the applier, and is committed by a later step.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use super::http::{
    HttpHandler, connections::PartitionPermits, response::RequestOutcome, window::WindowShare,
};
use crate::{
    consume::{
        consumer::Consumer,
        core::{
            Applier, BatchSummary, CallResult,
            http::{EventRef, HttpApplier, HttpStep},
            sql::{SqlApplier, SqlStep},
        },
        store::{client::StoreError, connection::StoreConnection},
    },
    core::dead_letter::privacy::describe,
};

pub enum PartitionExecutor {
    Function(Box<SqlApplier>),
    Http(Box<HttpExecutor>),
}

pub enum StepResult {
    /// The next step can follow at once.
    Worked(BatchSummary),
    /// There is no work until a record or a response arrives, or some time has passed.
    Idle,
    /// The handler fails transiently, for this reason. Pause for this long.
    Failing(Duration, String),
    /// The executor must be dropped, and the partition taken over again.
    Fenced,
}

impl PartitionExecutor {
    pub fn applier(&mut self) -> &mut dyn Applier {
        match self {
            Self::Function(applier) => &mut **applier,
            Self::Http(http) => &mut http.applier,
        }
    }

    /// Whether an event waits for a retry although the last step was idle.
    pub fn is_failing(&self) -> bool {
        matches!(self, Self::Http(http) if http.applier.is_failing())
    }

    /// Whether a dead letter waits for another try, so that steps must go on although no record waits.
    pub fn is_retrying(&self) -> bool {
        self.is_failing()
            || matches!(self, Self::Function(applier) if applier.has_failing_letters())
    }

    /// Runs at most one transaction.
    pub async fn step(&mut self, store: &mut StoreConnection) -> Result<StepResult, StoreError> {
        match self {
            Self::Function(applier) => Ok(match applier.step(store, Instant::now).await? {
                SqlStep::Worked(summary) => StepResult::Worked(summary),
                SqlStep::Idle => StepResult::Idle,
                SqlStep::Wait(pause, fault) => {
                    StepResult::Failing(pause, applier.describe_wait(&fault))
                }
                SqlStep::Fenced => StepResult::Fenced,
            }),
            Self::Http(http) => http.step(store).await,
        }
    }

    /// Waits until a request ends, or for ever if none is in flight. Cancel-safe.
    pub async fn wait_for_response(&mut self) {
        match self {
            Self::Http(http) if !http.in_flight.is_empty() => http.wait_for_response().await,
            _ => std::future::pending().await,
        }
    }

    /// Starts no further request, and waits for those in flight. Returns whether results need a commit.
    pub async fn drain(&mut self) -> bool {
        let Self::Http(http) = self else {
            return false;
        };
        http.finishing.cancel();
        http.applier.finish();
        while !http.in_flight.is_empty() {
            http.wait_for_response().await;
        }
        // After a panic the next step returns `Fenced`, and commits nothing.
        http.applier.has_uncommitted_results() && !http.has_panicked
    }
}

pub struct HttpExecutor {
    applier: HttpApplier,
    handler: Arc<HttpHandler>,
    consumer: Arc<Consumer>,
    in_flight: JoinSet<(EventRef, RequestOutcome)>,
    window: WindowShare,
    /// Lets one request of this partition at a time use the connections that the handler keeps in reserve, so
    /// that other partitions' hanging requests do not block it.
    permits: Arc<PartitionPermits>,
    /// Ends the requests that still wait for a connection or the rate limit.
    finishing: CancellationToken,
    /// The last transient failure, until it is reported. `describe` gives a text without data of the event.
    last_failure: Option<String>,
    /// A request's task has panicked, so its event would wait for ever.
    has_panicked: bool,
}

impl HttpExecutor {
    pub fn new(applier: HttpApplier, handler: &Arc<HttpHandler>, consumer: &Arc<Consumer>) -> Self {
        let window = handler.window.new_share(&consumer.topic);
        HttpExecutor {
            applier: applier
                .with_window(window.clone())
                .with_topic_results(handler.topic_results(&consumer.topic)),
            window,
            handler: handler.clone(),
            consumer: consumer.clone(),
            in_flight: JoinSet::new(),
            permits: handler.in_flight.new_partition(&consumer.topic).into(),
            finishing: CancellationToken::new(),
            last_failure: None,
            has_panicked: false,
        }
    }

    async fn step(&mut self, store: &mut StoreConnection) -> Result<StepResult, StoreError> {
        // The applier needs the outcomes of all requests that have ended, so that this step commits them.
        let first = self.in_flight.try_join_next();
        self.collect(first);
        if self.has_panicked {
            // A new take-over reads the event of the lost request again.
            return Ok(StepResult::Fenced);
        }
        Ok(match self.applier.step(store, Instant::now()).await? {
            HttpStep::Fenced => StepResult::Fenced,
            HttpStep::Worked(summary, requests) => {
                for (event, record) in requests {
                    let open = self.window.open_request();
                    let handler = self.handler.clone();
                    let permits = self.permits.clone();
                    let finishing = self.finishing.clone();
                    let consumer = self.consumer.clone();
                    self.in_flight.spawn(async move {
                        let call = handler.call(&record, open, &permits, &finishing, &consumer);
                        (event, call.await)
                    });
                }
                StepResult::Worked(summary)
            }
            HttpStep::Idle => match self.last_failure.take() {
                // The applier keeps a pause for each event, so the worker needs none.
                Some(why) if self.applier.is_failing() => StepResult::Failing(Duration::ZERO, why),
                _ => StepResult::Idle,
            },
        })
    }

    async fn wait_for_response(&mut self) {
        let first = self.in_flight.join_next().await;
        self.collect(first);
    }

    /// Passes this outcome and all others that are ready to the applier, so that they share a transaction.
    fn collect(&mut self, mut next: Option<Result<(EventRef, RequestOutcome), JoinError>>) {
        while let Some(ended) = next {
            let now = Instant::now();
            match ended {
                Ok((event, RequestOutcome::Throttled(fault))) => {
                    let why = format!("{}: calls are slowed down", describe(&fault));
                    self.last_failure = Some(why);
                    self.applier.record_throttled(event, now);
                }
                // The applier looks the event up again, and then sends it.
                Ok((event, RequestOutcome::NotSent)) => self.applier.record_not_sent(event),
                Ok((event, RequestOutcome::Answered(result, retry_after))) => {
                    if let CallResult::Transient(fault) = &result {
                        let mut why = describe(fault);
                        // A quick refusal does not shrink the window, because an outage looks the same.
                        if fault.code == "503" {
                            why += "; if it limits its connections, keep consumer.max_requests below that limit";
                        }
                        self.last_failure = Some(why);
                    }
                    self.applier.record_result(event, result, retry_after, now);
                }
                Err(_) => self.has_panicked = true,
            }
            next = self.in_flight.try_join_next();
        }
    }
}
