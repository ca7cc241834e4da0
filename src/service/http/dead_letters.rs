//! `/api/dead-letters`: what `walpost dead-letters` does, over HTTP.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    body::{Body, to_bytes},
    extract::{Path, Query, Request, State as Handed},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use clap::ValueEnum;
use jiff::Timestamp;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{sync::Semaphore, time::timeout};
use tracing::info;

use super::{Client, guard::Forbidden, probes::Probed};
use crate::{
    base::time::{TimeRange, parse_time},
    config::Config,
    core::dead_letter::{privacy::summary_of_code, state::Status},
    dead_letters::{
        operator::{
            ActionOutcome, DeadLetterOwner, Listed, Refusal, Selection, Verb, act_for,
            content_bytes, one, page,
        },
        operator_session::OperatorSession,
    },
    tools::replay_guard::resend_refusal,
};

/// From the turn at the connection to the answer of the database.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A request whose body has not come by then is given up.
const BODY_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest body that is read, in bytes.
const LONGEST_BODY: usize = 64 << 10;

/// The longest list that is sent, in bytes: it is put together in memory.
const LONGEST_LIST: usize = 16 << 20;

/// Lists that are put together or sent at once for clients without a token: a slow reader keeps its list in our memory.
pub const LISTS: usize = 4;

/// The parameters of a request's query.
pub type Flags = Vec<(String, String)>;

/// A process with one or more books of dead letters.
pub trait HasLetters: Probed {
    /// Returns the owner that a request names, and takes the parameters for that out of `flags`.
    fn letters(&self, flags: &mut Flags) -> Result<Letters, Refused>;

    /// Returns the configuration of a process that publishes.
    fn publisher(&self) -> Option<&Config> {
        None
    }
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
    pub async fn wait_for_turn(&self, client: &Client) -> Result<(), Refused> {
        let turn = self.lists.clone().acquire_owned();
        let Ok(Ok(turn)) = timeout(ANSWER_TIMEOUT, turn).await else {
            let why = "other clients are still reading their lists: try again";
            return Err(refused(StatusCode::SERVICE_UNAVAILABLE, why));
        };
        *client.turn.lock().await = Some(turn);
        Ok(())
    }
}

pub fn letter_routes<P: HasLetters>() -> Router<P> {
    Router::new()
        .route("/api/dead-letters", get(list::<P>))
        .route("/api/dead-letters/{id}/{verb}", post(change::<P>))
}

/// An answer that is not 200.
pub struct Refused {
    code: StatusCode,
    body: Value,
}

pub fn refused(code: StatusCode, error: impl ToString) -> Refused {
    Refused {
        code,
        body: json!({ "error": error.to_string() }),
    }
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
            "PostgreSQL has not answered within {} s; see /api/dead-letters for what was done",
            ANSWER_TIMEOUT.as_secs()
        ))),
    }
}

/// The array of `dead-letters list --json`.
pub async fn list<P: HasLetters>(
    Handed(shared): Handed<P>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
    Query(mut flags): Query<Flags>,
) -> Result<Response, Refused> {
    let letters = shared.letters(&mut flags)?;
    let operator = &letters.operator;
    let (selection, with_content) =
        selection(operator.owner(), &flags).map_err(|why| refused(StatusCode::BAD_REQUEST, why))?;
    let is_operator = has_token(&shared, (&headers, &client), &selection, with_content)?;
    if !is_operator {
        letters.wait_for_turn(&client).await?;
    }
    let list = answer(with_content, async {
        let session = operator.session(is_operator).await?;
        if with_content {
            // Letters are what was too large for others: look before they are read.
            let bytes = content_bytes(&session.client, &selection).await;
            if bytes.map_err(|error| operator.trouble(error))? > LONGEST_LIST as u64 {
                session.give_back();
                return Ok(None);
            }
        }
        let (mut text, mut after, mut so_far) = (String::from("["), 0, 0);
        loop {
            let letters = page(&session.client, &selection, with_content, after, so_far).await;
            let mut letters = letters.map_err(|error| operator.trouble(error))?;
            if !is_operator {
                letters.iter_mut().for_each(hide_quotes);
            }
            let Some(last) = letters.last() else { break };
            (after, so_far) = (last.letter.id, so_far + letters.len() as u64);
            for letter in &letters {
                if text.len() > 1 {
                    text.push(',');
                }
                text.push_str(&serde_json::to_string(letter)?);
            }
            if text.len() > LONGEST_LIST {
                session.give_back();
                return Ok(None);
            }
        }
        session.give_back();
        text.push(']');
        Ok(Some(text))
    })
    .await?;
    match list {
        Some(text) => Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response()),
        None => Err(refused(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!(
                "the list is longer than {LONGEST_LIST} bytes: ask for less with limit, since or status"
            ),
        )),
    }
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
pub fn selection(
    owner: &DeadLetterOwner,
    flags: &[(String, String)],
) -> Result<(Selection, bool), String> {
    let mut selection = Selection {
        owner: owner.clone(),
        ..Selection::default()
    };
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

fn flag(name: &str, value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "" | "1" | "true" => Ok(true),
        "0" | "false" => Ok(false),
        _ => Err(format!("{name} must be true or false")),
    }
}

/// `POST /api/dead-letters/{id}/{verb}`.
async fn change<P: HasLetters>(
    Handed(shared): Handed<P>,
    Extension(client): Extension<Client>,
    Path((id, verb)): Path<(String, String)>,
    Query(mut flags): Query<Flags>,
    request: Request,
) -> Result<Json<Value>, Refused> {
    let operator = shared.letters(&mut flags)?.operator;
    let (head, body) = request.into_parts();
    shared.allow(&head.headers, &client)?;
    let client = client.address;
    let unknown = || {
        refused(
            StatusCode::NOT_FOUND,
            format!("there is no dead letter {id}"),
        )
    };
    let body: Asked = read(&head.headers, body).await?;
    let number: i64 = id.parse().map_err(|_| unknown())?;
    let reason = match verb.as_str() {
        "resend" if operator.owner().consumer().is_some() => {
            let why = "resend is for a publisher's dead letters: use replay or ignore";
            return Err(refused(StatusCode::NOT_FOUND, why));
        }
        "replay" | "resend" => String::new(),
        "ignore" => required(body.reason)?,
        _ => {
            return Err(refused(
                StatusCode::NOT_FOUND,
                "unknown action: use replay, ignore or resend",
            ));
        }
    };
    let actor = shared.guard().actor(&head.headers, client);
    let outcome = answer(true, async {
        let session = operator.session(true).await?;
        let found = one(&session.client, operator.owner(), number, false).await;
        let Some(found) = found.map_err(|error| operator.trouble(error))? else {
            session.give_back();
            return Ok(None);
        };
        let verb = match (verb.as_str(), &found.letter.event_id) {
            ("replay", _) => Verb::Replay(number),
            ("ignore", _) => Verb::Ignore(number, &reason),
            (_, event_id) => Verb::Resend {
                event_id: event_id.as_deref().unwrap_or_default(),
                outbox: &found.letter.outbox,
            },
        };
        if let (Verb::Resend { event_id, outbox }, Some(config)) = (verb, shared.publisher())
            && let Some(text) = resend_refusal(config, operator.info(), event_id, outbox).await
        {
            session.give_back();
            return Ok(Some(ActionOutcome::Refused(Refusal { text, letter: None })));
        }
        let outcome = act_for(&session.client, operator.owner(), verb, &actor).await;
        let outcome = outcome.map_err(|error| operator.trouble(error))?;
        session.give_back();
        Ok(Some(outcome))
    })
    .await?;
    match outcome {
        None => Err(unknown()),
        Some(ActionOutcome::Done { id: letter, status }) => {
            info!(%client, verb, dead_letter = number, status, "dead letter changed over http");
            Ok(Json(json!({ "id": letter, "status": status })))
        }
        Some(ActionOutcome::Refused(refusal)) => {
            let mut body = json!({ "error": refusal.text });
            if let (Some(letter), Some(body)) = (refusal.letter, body.as_object_mut()) {
                body.insert("id".into(), letter.id.into());
                body.insert("status".into(), letter.status.into());
                body.insert("held_behind".into(), letter.held_behind.into());
                body.insert("acted_by".into(), letter.acted_by.into());
                body.insert("acted_at".into(), json!(letter.acted_at));
            }
            Err(Refused {
                code: StatusCode::CONFLICT,
                body,
            })
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Asked {
    reason: Option<String>,
}

/// Returns the reason for `ignore`, which must not be blank.
pub fn required(reason: Option<String>) -> Result<String, Refused> {
    let reason = reason.unwrap_or_default().trim().to_owned();
    if reason.is_empty() {
        let why = r#"a reason is required: {"reason": "…"}"#;
        return Err(refused(StatusCode::BAD_REQUEST, why));
    }
    Ok(reason)
}

/// JSON, or nothing at all. A form of another site's page can send neither.
pub async fn read<T: Default + DeserializeOwned>(
    headers: &HeaderMap,
    body: Body,
) -> Result<T, Refused> {
    let body = match timeout(BODY_TIMEOUT, to_bytes(body, LONGEST_BODY)).await {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => return Err(refused(StatusCode::PAYLOAD_TOO_LARGE, error)),
        Err(_) => {
            return Err(refused(
                StatusCode::REQUEST_TIMEOUT,
                "the request's body did not arrive in time",
            ));
        }
    };
    if body.is_empty() {
        return Ok(T::default());
    }
    let media_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = media_type.map(|value| value.split(';').next().unwrap_or_default().trim());
    if !media_type.is_some_and(|name| name.eq_ignore_ascii_case("application/json")) {
        return Err(refused(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "the body must be JSON, with the header Content-Type: application/json",
        ));
    }
    serde_json::from_slice(&body).map_err(|error| refused(StatusCode::BAD_REQUEST, error))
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
            selection(
                &DeadLetterOwner::Slot("s".into()),
                &flags.collect::<Vec<_>>(),
            )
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
