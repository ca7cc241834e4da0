//! Handler `http`: sends one request for each event to the user's service, the *receiver*, over kept-alive
//! connections. All topics and partitions of a `[[consumer]]` share one [`HttpHandler`].
//!
//! A request first waits for a connection, for `consumer.rate_limit`, and for the throttle that follows the
//! receiver's own limit. This file sends it once. The core decides about order and retries.

pub mod connections;
mod request;
pub mod response;
mod throttle;
mod url;
pub mod window;

use std::{
    borrow::Cow,
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use axum::http::{Uri, header::LOCATION};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::{
    connections::{PartitionPermits, RequestLimit, connections_for_each},
    request::{MOST_HEADERS, RequestBuilder},
    response::{HandlerResponse, RequestOutcome},
    throttle::{Throttle, ThrottlePermit},
    url::{UrlTemplate, parse_url},
    window::{OpenRequest, SharedWindow},
};
use super::rate_limit::RateLimit;
use crate::{
    base::problem::Problem,
    config::{self, consumer::CONCURRENCY},
    consume::{
        consumer::Consumer,
        core::{
            CallResult, ConsumerRecord, TopicResults,
            request_window::{RequestEnd, RequestWindow},
        },
        status::span::HandlerSpan,
    },
    core::dead_letter::messages::Fault,
    net::http_client::{Client, ClientSettings},
    os::shutdown::until,
};

/// The bytes of a response that are read, for an error's text. A longer one ends the connection.
const LONGEST_BODY: usize = 64 << 10;

/// A call waits so long for a connection or the throttle. Then its event is looked up again, as the
/// partition may have another owner by now.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

pub struct HttpHandler {
    /// The most requests in flight for one partition.
    pub concurrency: usize,
    /// Lowers that while the service has a queue.
    pub window: SharedWindow,
    /// By topic. They outlast a rebalance, which may come in the middle of an outage.
    topic_results: Mutex<HashMap<String, TopicResults>>,
    /// `consumer.url`, with `*` for each placeholder.
    url: Uri,
    timeout: Duration,
    /// The URL's path and query, whose placeholders each record fills.
    target: UrlTemplate,
    requests: RequestBuilder,
    /// The statuses that count as success besides 2xx.
    done_statuses: Vec<u16>,
    throttle: Throttle,
    rate_limit: Option<RateLimit>,
    pub in_flight: RequestLimit,
    /// How long a call waits for a place in `in_flight`.
    longest_wait_for_place: Duration,
    client: Client,
}

impl HttpHandler {
    /// `handlers`: the number of HTTP handlers that share the connections of the process.
    pub fn new(section: &config::Consumer, handlers: usize) -> anyhow::Result<HttpHandler> {
        // The error leaves the URL out: it may contain a secret.
        let (url, target) = parse_url(&section.url).context("consumer.url")?;
        let most_connections = connections_for_each(handlers);
        let concurrency = section.concurrency.unwrap_or(CONCURRENCY);
        let mut window = RequestWindow::adaptive(concurrency);
        let mut places = most_connections;
        let mut longest_wait_for_place = LONGEST_WAIT;
        if section.max_requests > 0 {
            places = places.min(section.max_requests);
            window = RequestWindow::fixed(places);
            // Long waits are then normal, and a call that gave up would lose its place in the queue again and again.
            // Each request ahead of it ends within `consumer.timeout`.
            longest_wait_for_place = Duration::MAX;
        }
        let limits_topics = places < most_connections && section.has_several_topics();
        Ok(HttpHandler {
            concurrency,
            window: SharedWindow::new(window),
            topic_results: Mutex::default(),
            requests: RequestBuilder::new(url.clone(), section)?,
            url,
            target,
            done_statuses: section.done_statuses.clone(),
            timeout: section.timeout,
            throttle: Throttle::default(),
            rate_limit: RateLimit::new(section.rate_limit),
            in_flight: RequestLimit::new(places, limits_topics),
            longest_wait_for_place,
            client: Client::new(ClientSettings {
                most_connections,
                ..section.client_settings()
            }),
        })
    }

    /// Returns the recent results that the partitions of this topic share.
    pub fn topic_results(&self, topic: &str) -> TopicResults {
        let topics = self.topic_results.lock();
        let mut topics = topics.unwrap_or_else(PoisonError::into_inner);
        topics.entry(topic.into()).or_default().clone()
    }

    /// Names the receiver without the URL's query, which may have a secret.
    pub fn describe(&self) -> String {
        let host = self.url.host().unwrap_or_default();
        let port = self
            .url
            .port()
            .map_or_else(String::new, |port| format!(":{port}"));
        format!("receiver {host}{port}{}", self.url.path())
    }

    /// Returns the names in braces of its URL that are no placeholders.
    pub fn unknown_placeholders(&self) -> &[String] {
        self.target.unknown_names()
    }

    /// Verifies that the receiver accepts connections. It sends no event. Returns the words that name the proxy, if any.
    pub async fn reach(&self) -> anyhow::Result<String> {
        let reached = timeout(self.timeout, self.client.reach(&self.url)).await;
        let error = match reached {
            Ok(Ok(())) => return Ok(self.client.describe_route(&self.url)),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "no answer".into(),
        };
        let cause = format!("{}: {error}", self.describe());
        Err(Problem::new(
            cause,
            "; ",
            self.client.advice(&self.url.to_string()).as_str(),
        )
        .into())
    }

    /// Sends the record. Returns `NotSent` if the wait for a connection or for the throttle exceeds `LONGEST_WAIT`,
    /// or `finishing` is cancelled before the request begins. The applier then tries again, and counts no failure.
    /// The waits for `consumer.rate_limit` and `consumer.max_requests` have no timeout.
    ///
    /// `Answered` is any result that counts for the event, even without a response. Its second field is the
    /// response's `Retry-After`.
    ///
    /// Some connections are reserved, so that partitions whose requests hang do not block the others. `permits` has
    /// the partition's right to use them for one request at a time.
    pub async fn call(
        &self,
        record: &ConsumerRecord,
        mut open: OpenRequest,
        permits: &PartitionPermits,
        finishing: &CancellationToken,
        consumer: &Consumer,
    ) -> RequestOutcome {
        let target = match self.target_of(record) {
            Ok(target) => target,
            Err(fault) => {
                if let Some(span) = consumer.begin_span(record) {
                    span.end(Some(&fault.code));
                }
                // No request can ever be made of this record, so it becomes a dead letter.
                let retry_after = None;
                return RequestOutcome::Answered(CallResult::Permanent(fault), retry_after);
            }
        };
        // `_place` counts as a request in flight until this function returns.
        let place = timeout(self.longest_wait_for_place, self.in_flight.acquire(permits));
        let Some(Ok(_place)) = until(finishing, place).await else {
            return RequestOutcome::NotSent;
        };
        let Some(permit) = until(finishing, self.wait_for_permit()).await.flatten() else {
            return RequestOutcome::NotSent;
        };
        // The waits above are walpost's own. A wait to connect counts for the window, because it shows a full proxy.
        open.begin();
        let began = Instant::now();
        let span = consumer.begin_span(record);
        let sent = self.send(record, &target, span.as_ref());
        let unanswered = |code, text| {
            let retry_after = None;
            RequestOutcome::Answered(CallResult::Transient(Fault::event(code, text)), retry_after)
        };
        let response = timeout(self.timeout, sent).await;
        let has_timed_out = response.is_err();
        let outcome = match response {
            Ok(Ok(response)) => {
                let is_deletion = self.requests.is_deletion(record);
                let outcome = response.outcome(&self.done_statuses, is_deletion);
                // The permit tells the throttle whether this request began before its last slowdown.
                match outcome {
                    RequestOutcome::Throttled(_) => {
                        self.throttle.slow_down(permit, response.retry_after())
                    }
                    _ => self.throttle.speed_up(permit),
                }
                outcome
            }
            Ok(Err(error)) => unanswered("no_answer", format!("{error:#}")),
            Err(_) => {
                let seconds = self.timeout.as_secs_f64();
                unanswered("timeout", format!("no answer within {seconds} s"))
            }
        };
        let end = match outcome {
            RequestOutcome::Answered(CallResult::Applied, _) => RequestEnd::Succeeded,
            _ if has_timed_out => RequestEnd::TimedOut,
            _ => RequestEnd::Failed,
        };
        open.end(end, &consumer.configured_name);
        // The metrics record each call's duration, and count a transient failure or a throttled call as a retry.
        let needs_retry = !matches!(
            outcome,
            RequestOutcome::Answered(CallResult::Applied | CallResult::Permanent(_), _)
        );
        consumer.calls.record(began, needs_retry);
        if let Some(span) = span {
            span.end(outcome.error_code());
        }
        outcome
    }

    /// Returns the path and the query for a record, or why no request can be made of it.
    fn target_of(&self, record: &ConsumerRecord) -> Result<Cow<'_, str>, Fault> {
        let count = record.headers.len();
        if count > MOST_HEADERS {
            let text = format!("{count} headers, more than a request can have");
            return Err(Fault::event("too_many_headers", text));
        }
        let target = self.target.expand(record);
        target.map_err(|text| Fault::event("bad_url_value", text))
    }

    /// Waits for `consumer.rate_limit`, and then for the throttle. `None`: the throttle took too long. The
    /// first wait has no timeout, because some calls would lose their place in its queue again and again.
    async fn wait_for_permit(&self) -> Option<ThrottlePermit> {
        let permit = async { timeout(LONGEST_WAIT, self.throttle.acquire()).await.ok() };
        match &self.rate_limit {
            // `admit` keeps later calls waiting until `permit` is ready. Otherwise they would gather at a paused
            // throttle, and exceed the rate when its pause ends.
            Some(limit) => limit.admit(permit).await,
            None => permit.await,
        }
    }

    async fn send(
        &self,
        record: &ConsumerRecord,
        target: &str,
        span: Option<&HandlerSpan>,
    ) -> anyhow::Result<HandlerResponse> {
        let mut request = self.requests.build(record, target)?;
        if let Some(span) = span {
            request
                .headers_mut()
                .insert("traceparent", span.traceparent().parse()?);
        }
        // `build` sets only path and query, and the client needs an absolute URL.
        let mut url = self.url.clone().into_parts();
        url.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() = Uri::from_parts(url)?;
        let response = self.client.send(request, LONGEST_BODY).await?;
        // A redirect is not followed, and its `Location` may be logged only if it has no data of the event. So it
        // is compared with the configured path, not with `target`, whose placeholders the event has filled.
        let location = response.headers.get(LOCATION);
        let location = location.and_then(|text| Uri::try_from(text.as_bytes()).ok());
        let path = self.url.path().trim_end_matches('/');
        Ok(HandlerResponse {
            leads_to_same_path: location.is_some_and(|to| to.path().trim_end_matches('/') == path),
            status: response.status,
            headers: response.headers,
            // A body that is too long or breaks off counts as empty, because the status alone decides the outcome.
            text: String::from_utf8_lossy(&response.body.unwrap_or_default()).into_owned(),
        })
    }
}
