//! What the response of an HTTP handler means: the event is applied, has failed transiently or
//! permanently, or has met a rate limit. It also builds the error that a dead letter stores: a text that
//! may quote the response, and a summary for the log that has no data of the event.

use std::time::Duration;

use axum::http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{LOCATION, RETRY_AFTER},
};
use jiff::{Timestamp, fmt::rfc2822};

use crate::{
    consume::core::CallResult,
    core::dead_letter::{messages::Fault, privacy::summary_of_code},
};

/// The most characters of a response that a dead letter stores.
const LONGEST_TEXT: usize = 1000;

/// A longer `Retry-After` is cut to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub enum RequestOutcome {
    /// A result that counts for the event, and the response's `Retry-After`. There may have been no response: a
    /// timeout or a lost connection is transient, and a record of which no request can be made is permanent.
    Answered(CallResult, Option<Duration>),
    /// The receiver limits its rate, which says nothing about the event.
    Throttled(Fault),
    /// The request waited too long for a connection or the rate limit, or the worker is stopping.
    NotSent,
}

impl RequestOutcome {
    pub fn error_code(&self) -> Option<&str> {
        match self {
            RequestOutcome::Answered(answer, _) => answer.error_code(),
            RequestOutcome::Throttled(fault) => Some(&fault.code),
            RequestOutcome::NotSent => None,
        }
    }
}

/// A response, with the beginning of its body.
pub struct HandlerResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub text: String,
    /// Its `Location` has the path of `consumer.url`, give or take a slash at the end. Such a location has no data
    /// of the event, so it may be logged.
    pub leads_to_same_path: bool,
}

impl HandlerResponse {
    pub fn retry_after(&self) -> Option<Duration> {
        self.headers.get(RETRY_AFTER).and_then(parse_retry_after)
    }

    /// `done_statuses` are those that the configuration counts as success, besides 2xx. A 404 among them counts only
    /// for a deletion, because the receiver has not stored any other event that it answers so.
    pub fn outcome(&self, done_statuses: &[u16], is_deletion: bool) -> RequestOutcome {
        let answer = match self.status.as_u16() {
            200..=299 => CallResult::Applied,
            status if done_statuses.contains(&status) && (status != 404 || is_deletion) => {
                CallResult::Applied
            }
            429 => return RequestOutcome::Throttled(self.fault()),
            503 if self.headers.contains_key(RETRY_AFTER) => {
                return RequestOutcome::Throttled(self.fault());
            }
            // Credentials, the address or a deployment may be wrong for a while: that is no event's fault.
            300..=399 | 401 | 403 | 404 | 405 | 407 | 408 | 425 | 500.. => {
                CallResult::Transient(self.fault())
            }
            _ => CallResult::Permanent(self.fault()),
        };
        RequestOutcome::Answered(answer, self.retry_after())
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
        // PostgreSQL's `text` cannot store a zero byte.
        let text = text.chars().filter(|c| *c != '\0').take(LONGEST_TEXT);
        let text: String = text.collect();
        let code = self.status.as_str();
        let summary = if !self.status.is_redirection() {
            // This names only the status, because the body may quote the event.
            summary_of_code(code)
        } else if self.leads_to_same_path {
            text.clone()
        } else {
            // Any other location may contain data of the event, which must not be logged.
            "a redirect, which is not followed: correct consumer.url".into()
        };
        Fault::quoting(code, text, summary)
    }
}

/// Removes what may be a secret: user, password, query and fragment.
fn shown_location(location: &str) -> String {
    let location = location.split(['?', '#']).next().unwrap_or_default();
    let Some((scheme, rest)) = location.split_once("//") else {
        return location.to_owned();
    };
    let authority = rest.split('/').next().unwrap_or_default();
    let host = authority.rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}//{}", &rest[host..])
}

/// Parses `Retry-After`, which has seconds or a date. `None`: it is invalid, or the date has passed.
fn parse_retry_after(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds).min(LONGEST_PAUSE));
    }
    let at = rfc2822::parse(text).ok()?.timestamp();
    let pause = at.duration_since(Timestamp::now()).unsigned_abs();
    (at > Timestamp::now()).then(|| pause.min(LONGEST_PAUSE))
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
        let class = |status, headers| match response(status, headers).outcome(&[404, 418], false) {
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
}
