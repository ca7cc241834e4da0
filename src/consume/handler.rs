//! The records of a partition in the hands of one of the handlers.

pub mod function;
pub mod http;
pub mod rate_limit;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use self::http::{HttpHandler, response::RequestOutcome};
use super::{
    consumer::{Consumer, Handler},
    core::{self, Applier as _, BatchSummary, CallResult, ConsumerRecord, Ownership, sql},
    store::{client::StoreError, connection::StoreConnection},
};
use crate::core::dead_letter::privacy::describe;

pub enum Work {
    Sql(Box<sql::SqlApplier>),
    Http(Box<Calls>),
}

/// Calls under way, and whom they go to.
pub struct Calls {
    lane: core::http::HttpApplier,
    receiver: Arc<HttpHandler>,
    consumer: Arc<Consumer>,
    under_way: JoinSet<(core::http::EventRef, RequestOutcome)>,
    /// Ends the calls that wait for the receiver's rate limit.
    finishing: CancellationToken,
    /// Why the last one got no answer.
    silence: Option<String>,
    /// A call ended without a word: its record waits for it.
    is_broken: bool,
}

/// What comes after a step.
pub enum Next {
    /// The partition isn't as it was left.
    Fenced,
    Again(BatchSummary),
    /// Nothing is to be done until something comes.
    Rest,
    /// The handler gives no answer.
    Wait(Duration, String),
}

impl Work {
    pub fn new(ownership: Ownership, consumer: &Arc<Consumer>) -> Work {
        let (settings, seed) = (consumer.settings.clone(), rand::random());
        match &consumer.handler {
            Handler::Sql { .. } => {
                Work::Sql(Box::new(sql::SqlApplier::new(ownership, settings, seed)))
            }
            Handler::Http {
                receiver,
                concurrency,
            } => Work::Http(Box::new(Calls {
                lane: core::http::HttpApplier::new(ownership, settings, *concurrency, seed),
                receiver: receiver.clone(),
                consumer: consumer.clone(),
                under_way: JoinSet::new(),
                finishing: CancellationToken::new(),
                silence: None,
                is_broken: false,
            })),
        }
    }

    pub fn push(&mut self, record: ConsumerRecord) {
        match self {
            Work::Sql(lane) => lane.push(record),
            Work::Http(calls) => calls.lane.push(record),
        }
    }

    pub fn waiting(&self) -> usize {
        match self {
            Work::Sql(lane) => lane.waiting(),
            Work::Http(calls) => calls.lane.waiting(),
        }
    }

    pub fn head_failures(&self) -> u32 {
        match self {
            Work::Sql(lane) => lane.head_failures(),
            Work::Http(calls) => calls.lane.head_failures(),
        }
    }

    /// At rest: whether something that has failed is still being tried.
    pub fn is_failing(&self) -> bool {
        matches!(self, Work::Http(calls) if calls.lane.is_failing())
    }

    pub fn position(&self) -> i64 {
        match self {
            Work::Sql(lane) => lane.position(),
            Work::Http(calls) => calls.lane.position(),
        }
    }

    /// With nothing waiting: no record comes before `to`. `false`: the partition isn't as it was left.
    pub async fn pass(
        &mut self,
        session: &mut StoreConnection,
        to: i64,
    ) -> Result<bool, StoreError> {
        match self {
            Work::Sql(lane) => lane.ownership().advance_to(session, to).await,
            Work::Http(calls) => calls.lane.ownership().advance_to(session, to).await,
        }
    }

    pub async fn step(&mut self, session: &mut StoreConnection) -> Result<Next, StoreError> {
        match self {
            Work::Sql(lane) => Ok(match lane.step(session, Instant::now).await? {
                sql::SqlStep::Worked(done) => Next::Again(done),
                sql::SqlStep::Idle => Next::Rest,
                sql::SqlStep::Wait(pause, fault) => Next::Wait(pause, describe(&fault)),
                sql::SqlStep::Fenced => Next::Fenced,
            }),
            Work::Http(calls) => calls.step(session).await,
        }
    }

    /// Until a call is answered; for ever without one.
    pub async fn answered(&mut self) {
        match self {
            Work::Http(calls) if !calls.under_way.is_empty() => calls.hear().await,
            _ => std::future::pending().await,
        }
    }

    /// Waits for the calls that are under way. Whether answers are left to be written.
    pub async fn finish(&mut self) -> bool {
        let Work::Http(calls) = self else {
            return false;
        };
        calls.finishing.cancel();
        calls.lane.finish();
        while !calls.under_way.is_empty() {
            calls.hear().await;
        }
        calls.lane.has_uncommitted_results() && !calls.is_broken
    }
}

impl Calls {
    async fn step(&mut self, session: &mut StoreConnection) -> Result<Next, StoreError> {
        let first = self.under_way.try_join_next();
        self.collect(first);
        if self.is_broken {
            return Ok(Next::Fenced);
        }
        Ok(match self.lane.step(session, Instant::now()).await? {
            core::http::HttpStep::Fenced => Next::Fenced,
            core::http::HttpStep::Worked(done, calls) => {
                for (of, record) in calls {
                    let (receiver, finishing) = (self.receiver.clone(), self.finishing.clone());
                    let consumer = self.consumer.clone();
                    self.under_way.spawn(async move {
                        let call = receiver.call(&record, &finishing, &consumer);
                        (of, call.await)
                    });
                }
                Next::Again(done)
            }
            core::http::HttpStep::Idle => match self.silence.take() {
                Some(why) if self.lane.is_failing() => Next::Wait(Duration::ZERO, why),
                _ => Next::Rest,
            },
        })
    }

    /// Waits for an answer, and takes all that are in: they are written in one transaction.
    async fn hear(&mut self) {
        let first = self.under_way.join_next().await;
        self.collect(first);
    }

    /// Passes this answer to the lane, and all others that are in.
    fn collect(
        &mut self,
        mut next: Option<Result<(core::http::EventRef, RequestOutcome), JoinError>>,
    ) {
        while let Some(ended) = next {
            match ended {
                Ok((of, RequestOutcome::Throttled(fault))) => {
                    let why = format!("{}: calls are slowed down", describe(&fault));
                    self.silence = Some(why);
                    self.lane.record_throttled(of, Instant::now());
                }
                Ok((of, RequestOutcome::NotSent)) => self.lane.record_not_sent(of),
                Ok((of, RequestOutcome::Answered(answer, pause))) => {
                    if let CallResult::Transient(fault) = &answer {
                        self.silence = Some(describe(fault));
                    }
                    self.lane.record_result(of, answer, pause, Instant::now());
                }
                Err(_) => self.is_broken = true,
            }
            next = self.under_way.try_join_next();
        }
    }
}
