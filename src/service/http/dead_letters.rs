//! `GET /api/dead-letters`, and what all routes for dead letters share.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    extract::{Query, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use clap::ValueEnum;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::{sync::Semaphore, time::timeout};

use super::{Client, guard::Forbidden, probes::Probed};
use crate::{
    base::time::{TimeRange, parse_time},
    config::Config,
    core::dead_letter::{privacy::summary_of_code, state::Status},
    dead_letters::{
        operator::{Listed, Operator, Pages, Selection, content_bytes},
        operator_session::OperatorSession,
    },
};

/// From the permit at the connection to the answer of the database.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest list that is sent, in bytes without the explanations: it is put together in memory.
const LONGEST_LIST: usize = 16 << 20;

/// Lists that are put together or sent at once for clients without a token: a slow reader keeps its list in our memory.
pub const LISTS: usize = 4;

/// The parameters of a request's query.
pub type Flags = Vec<(String, String)>;

/// A process with one or more books of dead letters.
pub trait HasLetters: Probed {
    /// Returns the owner that a request names, and takes the parameters for that out of `flags`.
    fn letters(&self, flags: &mut Flags) -> Result<Letters, Refused>;

    fn config(&self) -> &Config;
}

#[derive(Clone)]
pub struct Letters {
    pub operator: Arc<OperatorSession>,
    /// See [`LISTS`].
    lists: Arc<Semaphore>,
}

impl Letters {
    pub fn new(operator: Arc<OperatorSession>) -> Letters {
        Letters::sharing(operator, Arc::new(Semaphore::new(LISTS)))
    }

    /// For a process with several books, which share the permits for lists.
    pub fn sharing(operator: Arc<OperatorSession>, lists: Arc<Semaphore>) -> Letters {
        Letters { operator, lists }
    }

    /// Takes one of the [`LISTS`] permits, until the client's connection ends.
    pub async fn wait_for_permit(&self, client: &Client) -> Result<(), Refused> {
        let permit = self.lists.clone().acquire_owned();
        let Ok(Ok(permit)) = timeout(ANSWER_TIMEOUT, permit).await else {
            let why = "other clients are still reading their lists: try again";
            return Err(refused(StatusCode::SERVICE_UNAVAILABLE, why));
        };
        *client.permit.lock().await = Some(permit);
        Ok(())
    }
}

pub fn letter_routes<P: HasLetters>() -> Router<P> {
    Router::new().route("/api/dead-letters", get(list::<P>))
}

/// An answer that is not 200.
pub struct Refused {
    pub code: StatusCode,
    pub body: Value,
}

pub fn refused(code: StatusCode, error: impl ToString) -> Refused {
    Refused {
        code,
        body: json!({ "error": error.to_string() }),
    }
}

pub fn bad(error: impl ToString) -> Refused {
    refused(StatusCode::BAD_REQUEST, error)
}

impl Refused {
    /// Adds a field to the body.
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Refused {
        self.body[name] = value.into();
        self
    }
}

impl From<Forbidden> for Refused {
    fn from(Forbidden(code, why): Forbidden) -> Refused {
        refused(code, why)
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let mut response = (self.code, Json(self.body)).into_response();
        if self.code == StatusCode::UNAUTHORIZED {
            let bearer = HeaderValue::from_static("Bearer");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, bearer);
        }
        response
    }
}

/// What the database says, in time.
pub async fn answer<T>(
    is_trusted: bool,
    asked: impl Future<Output = anyhow::Result<T>>,
) -> Result<T, Refused> {
    let unavailable = |why: String| refused(StatusCode::SERVICE_UNAVAILABLE, why);
    match timeout(ANSWER_TIMEOUT, asked).await {
        Ok(Err(error)) if is_trusted => Err(unavailable(format!("{error:#}"))),
        // Names of hosts and roles are not for everybody who can reach the port.
        Ok(answer) => answer.map_err(|error| {
            tracing::warn!("dead letters over HTTP: {error:#}");
            unavailable("PostgreSQL does not answer this now; the log says why".into())
        }),
        Err(_) => Err(unavailable(format!(
            "PostgreSQL has not answered within {} s",
            ANSWER_TIMEOUT.as_secs()
        ))),
    }
}

/// The array of `dead-letters list --json`.
pub async fn list<P: HasLetters>(
    State(shared): State<P>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
    Query(mut flags): Query<Flags>,
) -> Result<Response, Refused> {
    let letters = shared.letters(&mut flags)?;
    let (selection, with_content) = selection(&flags).map_err(bad)?;
    let is_operator = has_token(&shared, (&headers, &client), &selection, with_content)?;
    if !is_operator {
        letters.wait_for_permit(&client).await?;
    }
    let list = letters
        .operator
        .run(shared.config(), is_operator, |operator| {
            Box::pin(read_list(operator, selection, with_content, is_operator))
        });
    match answer(with_content, list).await? {
        Some(text) => Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response()),
        None => Err(refused(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!(
                "the list is longer than {LONGEST_LIST} bytes: ask for less with limit, since or status"
            ),
        )),
    }
}

/// Returns `None` if the list is too long.
async fn read_list(
    operator: Operator<'_>,
    selection: Selection,
    with_content: bool,
    has_token: bool,
) -> anyhow::Result<Option<String>> {
    // Dead letters are often what was too large for others, so their size is read first.
    if with_content && content_bytes(operator, &selection).await? > LONGEST_LIST as u64 {
        return Ok(None);
    }
    let mut pages = Pages::new(selection, with_content);
    let mut text = String::from("[");
    let mut explained = 0;
    while let Some(page) = pages.next(operator).await? {
        for mut listed in page {
            if !has_token {
                hide_quotes(&mut listed);
            }
            if text.len() > 1 {
                text.push(',');
            }
            text += &serde_json::to_string(&listed)?;
            explained += serde_json::to_string(&listed.explanation)?.len();
        }
        if text.len() > LONGEST_LIST + explained {
            return Ok(None);
        }
    }
    Ok(Some(text + "]"))
}

/// Returns whether the request has the token. Refuses one without it that asks for the
/// application's data, or selects by key, which would confirm a guess.
pub fn has_token(
    process: &impl Probed,
    (headers, client): (&HeaderMap, &Client),
    selection: &Selection,
    with_content: bool,
) -> Result<bool, Forbidden> {
    if with_content || selection.key.is_some() {
        return process.allow(headers, client).map(|()| true);
    }
    Ok(process.is_operator(headers, client))
}

/// Shortens the error to what a client without the token may see.
pub fn hide_quotes(listed: &mut Listed) {
    let code = listed.letter.error_code.as_deref().unwrap_or_default();
    if let Some(text) = &mut listed.letter.error_text {
        let summary = listed.letter.error_summary.clone();
        *text = summary.unwrap_or_else(|| summary_of_code(code));
    }
}

/// The flags of the command as query parameters.
pub fn selection(flags: &[(String, String)]) -> Result<(Selection, bool), String> {
    let mut selection = Selection::default();
    let mut with_content = false;
    for (name, value) in flags {
        let text = || Some(value.clone());
        let number = |value: &str| format!("{name}: `{value}` is not a number");
        match name.as_str() {
            "id" => {
                let ids = value
                    .split(',')
                    .map(|id| id.parse().map_err(|_| number(id)));
                let ids: Vec<i64> = ids.collect::<Result<_, _>>()?;
                selection.ids.get_or_insert_default().extend(ids);
            }
            "event_id" | "event-id" => selection.event_id = text(),
            "key" => selection.key = text(),
            "topic" => selection.topic = text(),
            "code" => selection.code = text(),
            "status" => {
                let statuses = value
                    .split(',')
                    .map(|status| Status::from_str(status.trim(), true));
                let statuses: Vec<_> = statuses
                    .collect::<Result<_, _>>()
                    .map_err(|why| format!("status: {why}"))?;
                selection.statuses.get_or_insert_default().extend(statuses);
            }
            "since" => selection.since = Some(time(value)?),
            "until" => selection.until = Some(time(value)?),
            "limit" => selection.limit = Some(value.parse().map_err(|_| number(value))?),
            "payload" => with_content = flag(name, value)?,
            // There is no other limit than what is given.
            "all" if flag(name, value)? => selection.limit = None,
            "all" => {}
            _ => {
                return Err(format!(
                    "unknown parameter {name}; use id, event_id, key, topic, code, status, since, until, limit, all, payload"
                ));
            }
        }
    }
    TimeRange::new(selection.since, selection.until)?;
    Ok((selection, with_content))
}

fn time(value: &str) -> Result<Timestamp, String> {
    parse_time(value).or_else(|why| {
        // The `+` of an offset arrives as a blank unless the client encoded it.
        let (time, offset) = value.rsplit_once(' ').ok_or(&why)?;
        parse_time(&format!("{time}+{offset}")).map_err(|_| why)
    })
}

pub fn flag(name: &str, value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "" | "1" | "true" => Ok(true),
        "0" | "false" => Ok(false),
        _ => Err(format!("{name} must be true or false")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_the_flags_are() {
        let read = |flags: &[(&str, &str)]| {
            let flags = flags
                .iter()
                .map(|&(name, value)| (name.into(), value.into()));
            selection(&flags.collect::<Vec<_>>())
        };
        let (found, with_content) = read(&[
            ("since", "2026-12-26 18:00"),
            ("until", "2026-12-26T20:00:00 01:00"),
            ("status", "DEAD"),
            ("payload", "True"),
        ])
        .unwrap();
        assert_eq!(found.since.unwrap().to_string(), "2026-12-26T18:00:00Z");
        assert_eq!(found.until.unwrap().to_string(), "2026-12-26T19:00:00Z");
        assert!(with_content && found.statuses == Some(vec![Status::Dead]));
        assert!(read(&[("since", "1h"), ("until", "2h")]).is_err());
    }
}
