//! The routes that change dead letters: one by its id, or a selection that the client has counted or
//! listed, so that it never acts on more than an operator has seen.

use std::time::Duration;

use axum::{
    Extension, Json, Router,
    body::{Body, to_bytes},
    extract::{Path, Query, State},
    http::{HeaderMap, StatusCode, header},
    routing::{MethodRouter, post},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};
use tokio::time::timeout;
use tracing::info;

use super::{
    Client,
    dead_letters::{Flags, HasLetters, Letters, Refused, answer, bad, flag, refused, selection},
};
use crate::{
    config::Config,
    core::dead_letter::state::Status,
    dead_letters::operator::{
        Action, DeadLetterOwner, MOST_COUNTED, Refusal, Report, Request, ResendOptions, Scope,
        Selection, perform, plan,
    },
    tools::replay_guard::RESEND_GUARD,
};

/// A request whose body has not come by then is given up.
const BODY_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest body that is read, in bytes.
const LONGEST_BODY: usize = 64 << 10;

pub fn action_routes<P: HasLetters>() -> Router<P> {
    Router::new()
        .route("/api/dead-letters/{id}/{verb}", post(change_one::<P>))
        .route("/api/dead-letters/replay", route(Verb::Replay))
        .route("/api/dead-letters/ignore", route(Verb::Ignore))
        .route("/api/dead-letters/resend", route(Verb::Resend))
}

/// What a route does with a selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Replay,
    Ignore,
    Resend,
}

const NO_RESEND: &str = "resend is for a publisher's dead letters: use replay or ignore";

fn route<P: HasLetters>(change: Verb) -> MethodRouter<P> {
    post(
        move |State(process): State<P>,
              Extension(client): Extension<Client>,
              Query(flags): Query<Flags>,
              headers: HeaderMap,
              body: Body| change_all(process, client, flags, headers, body, change),
    )
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BodyForOne {
    reason: Option<String>,
    from_table: bool,
}

async fn change_one<P: HasLetters>(
    State(process): State<P>,
    Extension(client): Extension<Client>,
    Path((id, verb)): Path<(String, String)>,
    Query(mut query): Query<Flags>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, Refused> {
    let letters = process.letters(&mut query)?;
    let owner = letters.operator.owner();
    process.allow(&headers, &client)?;
    refuse_other_owner(process.config(), owner, &query)?;
    let not_found = |why: &str| refused(StatusCode::NOT_FOUND, why);
    let unknown = || not_found(&format!("there is no dead letter {id} of {owner}"));
    let mut body: BodyForOne = read(&headers, body).await?;
    let number: i64 = id.parse().map_err(|_| unknown())?;
    let action = match verb.as_str() {
        "replay" | "ignore" if body.from_table => return Err(bad("from_table is for resend")),
        "replay" => Action::Replay,
        "ignore" => ignore(body.reason)?,
        "resend" if owner.consumer().is_some() => return Err(not_found(NO_RESEND)),
        "resend" => {
            for (name, value) in &query {
                if matches!(name.as_str(), "from_table" | "from-table") {
                    body.from_table |= flag(name, value).map_err(bad)?;
                }
            }
            Action::Resend(ResendOptions {
                from_table: body.from_table,
                ..guarded()
            })
        }
        _ => return Err(not_found("unknown action: use replay, ignore or resend")),
    };
    let request = Request {
        action,
        selection: Selection::of(&[number]),
        scope: Scope::Each,
        actor: Some(process.guard().actor(&headers, client.address)),
    };
    let report = submit(&letters, process.config(), request).await?;
    if let Some(done) = report.done.first() {
        info!(client = %client.address, verb, dead_letter = number, status = done.status, "dead letter changed over http");
        let mut done = json!(done);
        if verb == "ignore" {
            done["undo_command"] = undo_command(owner);
        }
        return Ok(Json(body_of(&report, [done])));
    }
    let refusal = report.refused.first().filter(|_| report.matches > 0);
    let refusal = refusal.ok_or_else(unknown)?;
    Err(Refused {
        code: StatusCode::CONFLICT,
        body: body_of(&report, [json!(refusal), json!(refusal.obstacle)]),
    })
}

/// Another owner gives the same number to another event. Other unknown parameters do no harm.
fn refuse_other_owner(
    config: &Config,
    owner: &DeadLetterOwner,
    query: &Flags,
) -> Result<(), Refused> {
    let postgres = &config.postgres;
    for (name, value) in query.iter().filter(|(_, value)| !value.is_empty()) {
        let is_this_publisher = match name.as_str() {
            "consumer" => false,
            "slot" => *value == postgres.slot,
            "group" => *value == postgres.group,
            "shard" => postgres.shard.map(|it| it.to_string()).as_ref() == Some(value),
            _ => continue,
        };
        if !is_this_publisher || owner.consumer().is_some() {
            return Err(bad(format!(
                "nothing was done: these are the dead letters of {owner}. Send the request to the process of {name} {value}"
            )));
        }
    }
    Ok(())
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct BodyForSelection {
    select: Option<Map<String, Value>>,
    expect: Option<u64>,
    /// The ids of a list that the client has read.
    listed: Option<Vec<i64>>,
    reason: Option<String>,
}

async fn change_all<P: HasLetters>(
    process: P,
    client: Client,
    mut query: Flags,
    headers: HeaderMap,
    body: Body,
    change: Verb,
) -> Result<Json<Value>, Refused> {
    process.allow(&headers, &client)?;
    let body: BodyForSelection = read(&headers, body).await?;
    let scope = match body.listed {
        Some(_) => Some(Scope::Listed(body.expect)),
        None => body.expect.map(Scope::Counted),
    };
    let (Some(select), Some(scope)) = (body.select, scope) else {
        let why = r#"say which dead letters, and how many they are: {"select": {"status": "dead"}, "expect": 3}"#;
        return Err(bad(why));
    };
    // A filter that is ignored would widen the selection.
    if let Some((name, _)) = query.iter().find(|(name, _)| name != "consumer") {
        return Err(bad(format!("{name} belongs into the body's select")));
    }
    query.extend(flags(select).map_err(bad)?);
    let letters = process.letters(&mut query)?;
    let (mut selection, with_content) = selection(&query).map_err(bad)?;
    if with_content {
        return Err(bad("select: payload selects nothing; leave it out"));
    }
    if let Some(ids) = body.listed {
        if selection.ids.is_some() || ids.len() > MOST_COUNTED as usize {
            return Err(bad(format!(
                "listed takes at most {MOST_COUNTED} ids, and replaces select.id"
            )));
        }
        selection.ids = Some(ids);
    }
    let action = match change {
        Verb::Replay => Action::Replay,
        Verb::Ignore => ignore(body.reason)?,
        Verb::Resend => resend_ignored(letters.operator.owner(), &selection, scope)?,
    };
    let request = Request {
        action,
        selection,
        scope,
        actor: Some(process.guard().actor(&headers, client.address)),
    };
    let report = submit(&letters, process.config(), request).await?;
    if let Some(why) = &report.rejection {
        return Err(refused(StatusCode::CONFLICT, why).with("count", report.matches));
    }
    let done = report.done.len() as u64;
    let left = report.matches - done - report.refused.len() as u64;
    info!(client = %client.address, ?change, done, left, "dead letters changed over http");
    let refused = Vec::from_iter(report.refused.iter().map(refusal_of));
    let mut totals = json!({ "done": done, "refused": refused, "left": left });
    if matches!(scope, Scope::Listed(_)) {
        totals["done_ids"] = report.done.iter().map(|done| done.id).collect();
        totals["left_ids"] = json!(report.untried);
        if change == Verb::Ignore {
            totals["undo_command"] = undo_command(&report.owner);
        }
    }
    if let Some(count) = report.never_failed {
        totals["never_failed"] = count.into();
    }
    Ok(Json(body_of(&report, [totals])))
}

async fn submit(letters: &Letters, config: &Config, request: Request) -> Result<Report, Refused> {
    let report = letters.operator.run(config, true, |operator| {
        Box::pin(async move {
            let plan = plan(operator, &request).await?;
            perform(operator, &request, plan, |_| {}).await
        })
    });
    answer(true, report).await
}

/// Joins the fields of these objects with the report's owner and warnings.
fn body_of(report: &Report, objects: impl IntoIterator<Item = Value>) -> Value {
    let mut body = json!(report.owner);
    body["warnings"] = json!(report.warnings);
    for object in objects {
        for (name, value) in object.as_object().into_iter().flatten() {
            body[name] = value.clone();
        }
    }
    body
}

/// The last three fields are null if the dead letter was deleted meanwhile.
fn refusal_of(refusal: &Refusal) -> Value {
    let letter = refusal.obstacle.as_ref();
    json!({
        "id": refusal.id,
        "event_id": refusal.event_id,
        "error": refusal.error,
        "needs_code": refusal.needs_code,
        "status": letter.map(|letter| &letter.status),
        "acted_by": letter.and_then(|letter| letter.acted_by.as_ref()),
        "acted_at": letter.and_then(|letter| letter.acted_at),
    })
}

fn ignore(reason: Option<String>) -> Result<Action, Refused> {
    let reason = reason.unwrap_or_default().trim().to_owned();
    if reason.is_empty() {
        return Err(bad(r#"a reason is required: {"reason": "…"}"#));
    }
    Ok(Action::Ignore { reason })
}

fn guarded() -> ResendOptions {
    ResendOptions {
        guard: Some(RESEND_GUARD),
        ..ResendOptions::default()
    }
}

/// A resent dead letter still matches its selection, so only a list of ids can say which ones are left.
fn resend_ignored(
    owner: &DeadLetterOwner,
    selection: &Selection,
    scope: Scope,
) -> Result<Action, Refused> {
    if owner.consumer().is_some() {
        return Err(refused(StatusCode::NOT_FOUND, NO_RESEND));
    }
    let is_ignored = selection.statuses.as_deref() == Some(&[Status::Ignored]);
    if !is_ignored || !matches!(scope, Scope::Listed(_)) {
        return Err(bad(
            r#"resend takes the ids of ignored dead letters: {"listed": [17, 18], "select": {"status": "ignored"}}"#,
        ));
    }
    Ok(Action::Resend(guarded()))
}

/// Returns the command that delivers ignored events after all, without their ids.
fn undo_command(owner: &DeadLetterOwner) -> Value {
    owner.command(owner.undo()).to_string().into()
}

/// JSON, or nothing at all. A form of another site's page can send neither.
async fn read<T: Default + DeserializeOwned>(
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
    serde_json::from_slice(&body).map_err(bad)
}

/// Returns the entries of `select` as parameters of the list.
fn flags(select: Map<String, Value>) -> Result<Flags, String> {
    let scalar = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    };
    let flag = |(name, value): (String, Value)| {
        let text = match (name.as_str(), &value) {
            ("id" | "status", Value::Array(values)) => {
                let texts: Option<Vec<_>> = values.iter().map(scalar).collect();
                texts.map(|texts| texts.join(","))
            }
            _ => scalar(&value),
        };
        let text = text.ok_or_else(|| {
            format!("select.{name} must be a text or a number; id and status may be arrays")
        })?;
        Ok((name, text))
    };
    select.into_iter().map(flag).collect()
}
