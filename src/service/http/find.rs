//! `GET /api/find`: what `walpost find` answers.

use std::sync::Arc;

use axum::{
    Extension, Json, Router,
    extract::{Query, State, rejection::QueryRejection},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
    routing::get,
};
use serde::Deserialize;
use tokio::sync::Semaphore;

use super::{
    Client,
    dead_letters::{Refused, refused},
    probes::Probed,
};
use crate::{
    base::{command_line::walpost, error::Exit},
    config::Config,
    postgres::client::conninfo::ConnInfo,
    tools::audit::{Answer, KeyAnswer, Limits, find, find_key},
};

#[derive(Clone)]
struct Finder {
    config: Arc<Config>,
    info: Arc<ConnInfo>,
    /// One search at a time: each has connections of its own, and may take a replication slot.
    permit: Arc<Semaphore>,
}

pub fn routes<P: Probed>(process: P, config: Arc<Config>, info: ConnInfo) -> Router {
    let finder = Finder {
        config,
        info: Arc::new(info),
        permit: Arc::new(Semaphore::new(1)),
    };
    Router::new()
        .route("/api/find", get(search::<P>))
        .route_layer(Extension(finder))
        .with_state(process)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    event_id: Option<String>,
    key: Option<String>,
}

enum Found {
    Event(Box<Answer>),
    Key(KeyAnswer),
}

async fn search<P: Probed>(
    State(process): State<P>,
    Extension(Finder {
        config,
        info,
        permit,
    }): Extension<Finder>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
    wanted: Result<Query<Wanted>, QueryRejection>,
) -> Result<Response, Refused> {
    let why =
        "name an event or a key, and nothing else: /api/find?event_id=ID or /api/find?key=KEY";
    let Query(wanted) = wanted.map_err(|_| refused(StatusCode::BAD_REQUEST, why))?;
    if wanted.event_id.is_some() == wanted.key.is_some() {
        return Err(refused(StatusCode::BAD_REQUEST, why));
    }
    // Even an empty answer would tell something about a key, and the search may read a whole table.
    if wanted.key.is_some() {
        process.allow(&headers, &client)?;
    }
    let Ok(permit) = permit.try_acquire_owned() else {
        let why = "another search is running: try again in a few seconds, or use `walpost find`";
        return Err(refused(StatusCode::TOO_MANY_REQUESTS, why));
    };
    // The task keeps the permit: a client that hangs up cannot end the broker's calls at once.
    let search = tokio::spawn(async move {
        let _permit = permit;
        if let Some(key) = wanted.key {
            return find_key(&config, &info, &key, Limits::DEFAULT)
                .await
                .map(Found::Key);
        }
        let event_id = wanted.event_id.unwrap_or_default();
        let answer = find(&config, &info, &event_id, Limits::DEFAULT).await?;
        Ok(Found::Event(answer.into()))
    });
    let found = search.await.unwrap_or_else(|error| Err(error.into()));
    let is_operator = process.is_operator(&headers, &client);
    let shows_errors = is_operator || client.is_here;
    let mut answer = match found.map_err(|error| refusal(&error, shows_errors))? {
        Found::Event(answer) => answer,
        Found::Key(answer) => return Ok(Json(answer).into_response()),
    };
    if !is_operator {
        answer.key = None;
        // A replay of one key names it, and without the key it would repeat the whole table.
        if let Some(command) = answer.command.as_mut().filter(|it| it.contains(" --key")) {
            *command = walpost("find").value(&answer.event_id).to_string();
        }
        if let Some(row) = &mut answer.row {
            row.event_type = None;
            // A note may quote that replay too.
            for note in answer.notes.iter_mut().filter(|it| it.contains(" --key")) {
                *note = "a note of this search needs the token".into();
            }
        }
    }
    if !shows_errors && !answer.notes.is_empty() {
        answer.notes = vec!["the notes of this search need the token".into()];
    }
    Ok(Json(answer).into_response())
}

fn refusal(error: &anyhow::Error, shows_errors: bool) -> Refused {
    let code = match Exit::of(error) {
        Exit::Usage => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    if shows_errors {
        return refused(code, format!("{error:#}"));
    }
    refused(code, "its reason needs the token; `walpost find` prints it")
}
