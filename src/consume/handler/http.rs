//! What the handler `http` calls: one request for each event, over connections that are kept.

mod request;
mod throttle;
mod url;

use std::{
    borrow::Cow,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use axum::http::{
    HeaderMap, HeaderValue, StatusCode, Uri,
    header::{LOCATION, RETRY_AFTER},
};
use jiff::{Timestamp, fmt::rfc2822};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::{
    request::{MOST_HEADERS, RequestBuilder},
    throttle::{Throttle, ThrottlePermit},
    url::UrlTemplate,
};
use super::rate_limit::RateLimit;
use crate::{
    base::problem::Problem,
    config,
    consume::{
        core::{CallResult, ConsumerRecord},
        status::{call_stats::CallStats, span::HandlerSpan},
    },
    core::dead_letter::{messages::Fault, privacy::summary_of_code},
    net::http_client::Client,
    os::shutdown::until,
};

/// Of an answer's body, in bytes: an error's text. A longer one ends the connection.
const LONGEST_ANSWER: usize = 64 << 10;

/// Of that text, in characters, in a dead letter.
const LONGEST_TEXT: usize = 1000;

/// A call waits so long for the rate limit. Then its event is looked up again, as the partition may
/// have another owner by now.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

pub struct HttpHandler {
    url: Uri,
    timeout: Duration,
    target: UrlTemplate,
    requests: RequestBuilder,
    done_statuses: Vec<u16>,
    throttle: Throttle,
    rate_limit: Option<RateLimit>,
    client: Client,
}

/// What became of a call.
#[derive(Debug)]
pub enum RequestOutcome {
    /// With the pause that the receiver asks for.
    Answered(CallResult, Option<Duration>),
    /// The receiver limits its rate, which says nothing about the event.
    Throttled(Fault),
    /// The rate limit gave the call no turn.
    NotSent,
}

impl RequestOutcome {
    fn error_code(&self) -> Option<&str> {
        match self {
            RequestOutcome::Answered(answer, _) => answer.error_code(),
            RequestOutcome::Throttled(fault) => Some(&fault.code),
            RequestOutcome::NotSent => None,
        }
    }
}

/// A response, with the beginning of its body.
struct HandlerResponse {
    status: StatusCode,
    headers: HeaderMap,
    text: String,
    /// Its `Location` has the path of `consumer.url`, give or take a slash at the end.
    leads_to_same_path: bool,
}

impl HttpHandler {
    pub fn new(one: &config::Consumer) -> anyhow::Result<HttpHandler> {
        // The error leaves the URL out: it may contain a secret.
        let (url, target) = url(&one.url).context("consumer.url")?;
        Ok(HttpHandler {
            requests: RequestBuilder::new(url.clone(), one)?,
            url,
            target,
            done_statuses: one.done_statuses.clone(),
            timeout: one.timeout,
            throttle: Throttle::default(),
            rate_limit: RateLimit::new(one.rate_limit),
            client: Client::new(None),
        })
    }

    /// Without what may be a secret.
    pub fn shown(&self) -> String {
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

    /// Whether something listens there.
    pub async fn reach(&self) -> anyhow::Result<()> {
        let reached = timeout(self.timeout, self.client.reach(&self.url)).await;
        let error = match reached {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "no answer".into(),
        };
        let cause = format!("{}: {error}", self.shown());
        Err(Problem::new(cause, "; ", "start it, or correct `consumer.url`").into())
    }

    /// Never fails: no answer is an answer, too. After `finishing` no request begins.
    pub async fn call(
        &self,
        record: &ConsumerRecord,
        finishing: &CancellationToken,
        stats: &CallStats,
        begin_span: impl Fn() -> Option<HandlerSpan>,
    ) -> RequestOutcome {
        let target = match self.target_of(record) {
            Ok(target) => target,
            Err(fault) => {
                if let Some(span) = begin_span() {
                    span.end(Some(&fault.code));
                }
                return RequestOutcome::Answered(CallResult::Permanent(fault), None);
            }
        };
        let Some(turn) = until(finishing, self.turn()).await.flatten() else {
            return RequestOutcome::NotSent;
        };
        let (began, span) = (Instant::now(), begin_span());
        let asked = self.ask(record, &target, span.as_ref());
        let unanswered = |code, text| {
            RequestOutcome::Answered(CallResult::Transient(Fault::event(code, text)), None)
        };
        let outcome = match timeout(self.timeout, asked).await {
            Ok(Ok(response)) => {
                let outcome = response.outcome(&self.done_statuses);
                match outcome {
                    RequestOutcome::Throttled(_) => self.throttle.slow_down(turn, response.pause()),
                    _ => self.throttle.speed_up(turn),
                }
                outcome
            }
            Ok(Err(error)) => unanswered("no_answer", format!("{error:#}")),
            Err(_) => {
                let seconds = self.timeout.as_secs_f64();
                unanswered("timeout", format!("no answer within {seconds} s"))
            }
        };
        let is_final = matches!(
            outcome,
            RequestOutcome::Answered(CallResult::Applied | CallResult::Permanent(_), _)
        );
        stats.record(began, !is_final);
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
        let target = self.target.of(record);
        target.map_err(|text| Fault::event("bad_url_value", text))
    }

    /// Waits for the configured rate and for the receiver's. The first wait has no timeout, which
    /// would let some calls lose their place again and again; `concurrency` bounds it.
    async fn turn(&self) -> Option<ThrottlePermit> {
        let turn = async { timeout(LONGEST_WAIT, self.throttle.turn()).await.ok() };
        match &self.rate_limit {
            Some(limit) => limit.admit(turn).await,
            None => turn.await,
        }
    }

    async fn ask(
        &self,
        record: &ConsumerRecord,
        target: &str,
        span: Option<&HandlerSpan>,
    ) -> anyhow::Result<HandlerResponse> {
        let mut request = self.requests.of(record, target)?;
        if let Some(span) = span {
            request
                .headers_mut()
                .insert("traceparent", span.traceparent().parse()?);
        }
        let mut url = self.url.clone().into_parts();
        url.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() = Uri::from_parts(url)?;
        let response = self.client.send(request, LONGEST_ANSWER).await?;
        let location = response.headers.get(LOCATION);
        let location = location.and_then(|text| Uri::try_from(text.as_bytes()).ok());
        let path = self.url.path().trim_end_matches('/');
        Ok(HandlerResponse {
            leads_to_same_path: location.is_some_and(|to| to.path().trim_end_matches('/') == path),
            status: response.status,
            headers: response.headers,
            text: String::from_utf8_lossy(&response.body.unwrap_or_default()).into_owned(),
        })
    }
}

impl HandlerResponse {
    fn pause(&self) -> Option<Duration> {
        self.headers.get(RETRY_AFTER).and_then(pause)
    }

    /// What the status says of the event.
    fn outcome(&self, done_statuses: &[u16]) -> RequestOutcome {
        let answer = match self.status.as_u16() {
            200..=299 => CallResult::Applied,
            status if done_statuses.contains(&status) => CallResult::Applied,
            429 => return RequestOutcome::Throttled(self.fault()),
            503 if self.headers.contains_key(RETRY_AFTER) => {
                return RequestOutcome::Throttled(self.fault());
            }
            // Credentials, the address or a deployment may be wrong for a while: that is no event's fault.
            300..=399 | 401 | 403 | 404 | 405 | 408 | 425 | 500.. => {
                CallResult::Transient(self.fault())
            }
            _ => CallResult::Permanent(self.fault()),
        };
        RequestOutcome::Answered(answer, self.pause())
    }

    fn fault(&self) -> Fault {
        let reason = self.status.canonical_reason().unwrap_or("no text");
        let location = self.headers.get(LOCATION);
        let text = match location.filter(|_| self.status.is_redirection()) {
            Some(location) => format!(
                "{reason} to {}, which is not followed: correct consumer.url",
                shown_location(&String::from_utf8_lossy(location.as_bytes()))
            ),
            None if self.text.trim().is_empty() => reason.to_owned(),
            None => self.text.trim().to_owned(),
        };
        let text = text.chars().filter(|c| *c != '\0').take(LONGEST_TEXT);
        let text: String = text.collect();
        let code = self.status.as_str();
        let summary = if !self.status.is_redirection() {
            summary_of_code(code)
        } else if self.leads_to_same_path {
            text.clone()
        } else {
            // Any other location may be made of the event.
            "a redirect, which is not followed: correct consumer.url".into()
        };
        Fault::quoting(code, text, summary)
    }
}

/// Without what may be a secret: user, password, query and fragment.
fn shown_location(location: &str) -> String {
    let location = location.split(['?', '#']).next().unwrap_or_default();
    let Some((scheme, rest)) = location.split_once("//") else {
        return location.to_owned();
    };
    let authority = rest.split('/').next().unwrap_or_default();
    let host = authority.rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}//{}", &rest[host..])
}

/// `Retry-After`: seconds, or a date.
fn pause(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds).min(LONGEST_PAUSE));
    }
    let at = rfc2822::parse(text).ok()?.timestamp();
    let pause = at.duration_since(Timestamp::now()).unsigned_abs();
    (at > Timestamp::now()).then(|| pause.min(LONGEST_PAUSE))
}

/// A receiver that asks for more is asked again after this.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// A URL that can be called, with `*` for each placeholder, and the template of its path and query.
fn url(text: &str) -> anyhow::Result<(Uri, UrlTemplate)> {
    let after_scheme = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = after_scheme
        .split(['/', '?', '#'])
        .next()
        .unwrap_or_default();
    if authority.contains('{') {
        bail!("the host and the port cannot have a placeholder: move it to the path or the query");
    }
    let (origin, rest) = text.split_at(text.len() - after_scheme.len() + authority.len());
    let template = rest.split('#').next().unwrap_or_default();
    let slash = if template.starts_with('/') { "" } else { "/" };
    let target = UrlTemplate::parse(&format!("{slash}{template}"));
    let url: Uri = format!("{origin}{}", target.outline()).parse()?;
    if !matches!(url.scheme_str(), Some("http" | "https")) || url.host().is_none() {
        bail!("write it as \"http://localhost:8080/events\"");
    }
    if url
        .authority()
        .is_some_and(|all| all.as_str().contains('@'))
    {
        bail!(
            "a user or password in the URL is not sent: leave them out, and set the header authorization with consumer.header_files"
        );
    }
    Ok((url, target))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, headers: &[(&'static str, &str)]) -> HandlerResponse {
        let header = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        HandlerResponse {
            leads_to_same_path: false,
            status: StatusCode::from_u16(status).unwrap(),
            headers: headers.iter().map(header).collect(),
            text: String::new(),
        }
    }

    #[test]
    fn a_status_means_applied_slow_down_try_again_or_dead_letter() {
        let class = |status, headers| match response(status, headers).outcome(&[418]) {
            RequestOutcome::Answered(CallResult::Applied, _) => "done",
            RequestOutcome::Answered(CallResult::Transient(_), _) => "passing",
            RequestOutcome::Answered(CallResult::Permanent(_), _) => "refused",
            RequestOutcome::Throttled(_) => "throttled",
            RequestOutcome::NotSent => "not sent",
        };
        for (expected, statuses) in [
            ("done", &[200, 202, 204, 299, 418][..]),
            ("passing", &[301, 307, 308, 401, 403, 404, 405, 408, 425]),
            ("passing", &[500, 503, 599]),
            ("throttled", &[429]),
            ("refused", &[400, 409, 410, 422, 499]),
        ] {
            for status in statuses {
                assert_eq!(class(*status, &[]), expected, "{status}");
            }
        }
        assert_eq!(class(503, &[("retry-after", "1")]), "throttled");
        assert_eq!(class(500, &[("retry-after", "1")]), "passing");
    }

    #[test]
    fn a_redirect_names_its_location_without_secrets() {
        for (location, shown) in [
            ("/hooks/orders/?token=secret", "/hooks/orders/"),
            (
                "https://me:secret@example.com/a@b",
                "https://example.com/a@b",
            ),
        ] {
            let text = response(307, &[("location", location)]).fault().text;
            let expected = format!("Temporary Redirect to {shown}, which");
            assert!(text.starts_with(&expected), "{text}");
        }
    }

    #[test]
    fn only_path_and_query_have_placeholders() {
        let outline = |text| {
            url(text)
                .map(|(url, _)| url.to_string())
                .map_err(|e| e.to_string())
        };
        for (text, expected) in [
            ("http://localhost", "http://localhost/"),
            ("http://localhost?a={key}#b", "http://localhost/?a=*"),
            ("https://[::1]:8/{payload->a}/b", "https://[::1]:8/*/b"),
        ] {
            assert_eq!(outline(text).as_deref(), Ok(expected));
        }
        for text in [
            "http://{key}.localhost/",
            "http://localhost{key}",
            "http://localhost:{key}/",
        ] {
            assert!(
                outline(text)
                    .unwrap_err()
                    .contains("cannot have a placeholder"),
                "{text}"
            );
        }
    }
}
