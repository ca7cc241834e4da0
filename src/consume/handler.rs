//! What applies events: a function or a table in the consumer's database, or an HTTP service.
//! All topics and partitions of a `[[consumer]]` share one [`Handler`], and with it the rate limit and the window.
//! Each partition gets an executor of its own, which makes the calls.

mod call;
pub mod executor;
mod failure;
pub mod function;
mod http;
mod rate_limit;
mod table;

use std::{fmt, sync::Arc, time::Instant};

use self::{
    executor::{HttpExecutor, PartitionExecutor},
    http::HttpHandler,
    rate_limit::RateLimit,
};
use super::{
    consumer::Consumer,
    core::{Ownership, http::HttpApplier, sql::SqlApplier},
};
use crate::{
    base::error::{Exit, Stop},
    config,
    postgres::client::quote,
    stop,
};

#[derive(Clone)]
pub enum Handler {
    /// A function or a table, as messages name it, and `consumer.rate_limit` if that is set.
    Database(String, Option<Arc<RateLimit>>),
    Http(Arc<HttpHandler>),
}

impl Handler {
    /// `http_handlers`: the number of HTTP handlers in the process, which share its limit on connections.
    pub fn new(section: &config::Consumer, http_handlers: usize) -> Result<Handler, Stop> {
        let function = section.function.as_ref().map(|it| ("function", it));
        if let Some((kind, name)) = function.or(section.table.as_ref().map(|it| ("table", it))) {
            let rate_limit = RateLimit::new(section.rate_limit).map(Arc::new);
            return Ok(Handler::Database(
                format!("{kind} {}", quote::table(name)),
                rate_limit,
            ));
        }
        let http = HttpHandler::new(section, http_handlers)
            .map_err(|error| stop!(Exit::Usage, "{error:#}"))?;
        Ok(Handler::Http(Arc::new(http)))
    }

    /// Returns the executor for a partition that was just taken over.
    pub fn executor(&self, consumer: &Arc<Consumer>, ownership: Ownership) -> PartitionExecutor {
        let mut settings = consumer.settings.clone();
        let seed = rand::random();
        match self {
            Handler::Database(_, rate_limit) => {
                // The pause comes after a whole batch, so smaller batches keep the load even.
                if let Some(limit) = rate_limit {
                    settings.batch_rows = settings.batch_rows.min(limit.batch_rows());
                }
                PartitionExecutor::Function(SqlApplier::new(ownership, settings, seed).into())
            }
            Handler::Http(http) => {
                let applier = HttpApplier::new(ownership, settings, http.concurrency, seed);
                PartitionExecutor::Http(HttpExecutor::new(applier, http, consumer).into())
            }
        }
    }

    /// Returns the size of an HTTP handler's window, in requests.
    pub fn request_window(&self) -> Option<usize> {
        match self {
            Handler::Database(..) => None,
            Handler::Http(http) => Some(http.window.size()),
        }
    }

    /// Keeps the rate limit of a function or a table by pausing after its batch. HTTP requests wait one by one instead.
    /// `applied` is the number of the batch's applied events, and `began` its start.
    pub async fn pause_after(&self, applied: u64, began: Instant) {
        if let (Handler::Database(_, Some(limit)), 1..) = (self, applied) {
            limit.pause_after(applied, began).await;
        }
    }
}

impl fmt::Display for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Handler::Database(name, _) => f.write_str(name),
            Handler::Http(http) => f.write_str(&http.describe()),
        }
    }
}
