//! `POST /api/dead-letters/replay` and `/ignore`: one verb for a selection that the client has
//! counted, so that it never acts on more dead letters than an operator has seen.

use std::time::{Duration, Instant};

use axum::{
    Extension, Json, Router,
    extract::{Query, Request, State},
    http::StatusCode,
    routing::{MethodRouter, post},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio_postgres::error::SqlState;
use tracing::info;

use super::{
    Client,
    dead_letters::{Flags, HasLetters, Refused, answer, read, refused, required, selection},
};
use crate::{
    core::dead_letter::state::Change,
    dead_letters::operator::{
        Acted, ActionOutcome, BatchVerb, Batches, LOCK_TIMEOUT, ListOrder, Refusal, window,
    },
    postgres::client::sql::set_lock_timeout,
};

/// Dead letters that one request acts on, at most.
const MOST: u32 = 1000;

/// No further statement is begun after this time, so that the answer can say what was done.
const ACT_FOR: Duration = Duration::from_secs(6);

pub fn bulk_routes<P: HasLetters>() -> Router<P> {
    Router::new()
        .route("/api/dead-letters/replay", route(Change::Replay))
        .route("/api/dead-letters/ignore", route(Change::Ignore))
}

fn route<P: HasLetters>(change: Change) -> MethodRouter<P> {
    post(
        move |State(process): State<P>,
              Extension(client): Extension<Client>,
              Query(flags): Query<Flags>,
              request: Request| change_all(process, client, flags, request, change),
    )
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Asked {
    select: Option<Map<String, Value>>,
    expect: Option<u64>,
    reason: Option<String>,
}

async fn change_all<P: HasLetters>(
    process: P,
    client: Client,
    mut query: Flags,
    request: Request,
    change: Change,
) -> Result<Json<Value>, Refused> {
    let (head, body) = request.into_parts();
    process.allow(&head.headers, &client)?;
    let bad = |why: String| refused(StatusCode::BAD_REQUEST, why);
    let asked: Asked = read(&head.headers, body).await?;
    let (Some(select), Some(expect)) = (asked.select, asked.expect) else {
        let why = r#"say which dead letters, and how many they are: {"select": {"status": "dead"}, "expect": 3}"#;
        return Err(bad(why.into()));
    };
    // A filter that is ignored would widen the selection.
    if let Some((name, _)) = query.iter().find(|(name, _)| name != "consumer") {
        return Err(bad(format!("{name} belongs into the body's select")));
    }
    query.extend(flags(select).map_err(bad)?);
    let operator = process.letters(&mut query)?.operator;
    let owner = operator.owner();
    let (selection, with_content) = selection(owner, &query).map_err(bad)?;
    if with_content {
        return Err(bad("select: payload selects nothing; leave it out".into()));
    }
    let reason = match change {
        Change::Replay => String::new(),
        _ => required(asked.reason)?,
    };
    let actor = process.guard().actor(&head.headers, client.address);
    let began = Instant::now();
    let (count, outcomes) = answer(true, async {
        let session = operator.session(true).await?;
        let found = window(&session.client, &selection, ListOrder::For(change), 0, MOST).await;
        let (n, ids) = found.map_err(|error| operator.trouble(error))?;
        let count = n.pending + n.replaying + n.held + n.dead + n.resolved + n.ignored;
        let mut outcomes = Vec::new();
        let verb = match change {
            Change::Replay => BatchVerb::Replay(selection.reach()),
            _ => BatchVerb::Ignore { reason: &reason },
        };
        let batches = Batches::new(&session.client, owner, verb, &ids).await;
        let mut batches = batches.map_err(|error| operator.trouble(error))?;
        while count == expect && !batches.is_done() && began.elapsed() < ACT_FOR {
            // All waits for a busy consumer's partitions share one limit.
            set_lock_timeout(&session.client, LOCK_TIMEOUT - began.elapsed().min(ACT_FOR)).await?;
            match batches.act(&session.client, Some(&actor)).await {
                Err(error) if is_locked(&error) && !outcomes.is_empty() => break,
                acted => outcomes.extend(acted.map_err(|error| operator.trouble(error))?),
            }
        }
        set_lock_timeout(&session.client, LOCK_TIMEOUT).await?;
        session.give_back();
        Ok((count, outcomes))
    })
    .await?;
    if count != expect {
        let why = format!("the selection has {count} dead letters, not {expect}; nothing was done");
        return Err(refused(StatusCode::CONFLICT, why).with("count", count));
    }
    let left = count - outcomes.len() as u64;
    let (mut done, mut never_failed, mut refusals) = (0_u64, 0, Vec::new());
    for acted in &outcomes {
        if let ActionOutcome::Refused(refusal) = &acted.outcome {
            refusals.push(refusal_of(acted, refusal));
        } else {
            done += 1;
            never_failed += u64::from(acted.has_never_failed);
        }
    }
    info!(client = %client.address, ?change, done, left, "dead letters changed over http");
    let mut body = json!({ "done": done, "refused": refusals, "left": left });
    if change == Change::Ignore {
        body["never_failed"] = never_failed.into();
    }
    Ok(Json(body))
}

fn is_locked(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
}

/// The last three fields are null if the dead letter was deleted meanwhile.
fn refusal_of(acted: &Acted, refusal: &Refusal) -> Value {
    let letter = refusal.letter.as_ref();
    json!({
        "id": acted.id,
        "needs_code": acted.needs_code,
        "status": letter.map(|letter| &letter.status),
        "acted_by": letter.and_then(|letter| letter.acted_by.as_ref()),
        "acted_at": letter.and_then(|letter| letter.acted_at),
    })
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
