//! The routes that the page reads besides `/api/status`. None of them changes anything.

use std::time::Duration;

use axum::{
    Extension, Json, Router,
    extract::{Query, State},
    http::HeaderMap,
    routing::get,
};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Client,
    dead_letters::{Flags, HasLetters, Refused, answer, bad, has_token, hide_quotes, selection},
};
use crate::{
    base::command_line::repeated_options,
    core::dead_letter::{messages::DeadLetterCounts, state::Status},
    dead_letters::operator::{
        AuditEntry, Extent, HeldEvent, ListOrder, Listed, Offer, Operator, Outcome, Pages,
        Selection, Summary, audit_log_before, held_behind, held_events, offers_for, summaries,
        verbs_in_list, window,
    },
};

/// Dead letters on one page.
const PAGE: u32 = 50;

/// The most ids with which a page names its whole selection.
const MOST_MEMBERS: u32 = 200_000;

/// Entries of the audit log in one answer: without `limit`, and at most.
const ENTRIES: i64 = 100;
const MOST_ENTRIES: i64 = 1000;

pub trait Reviewed: HasLetters {
    /// What the page shows and `/api/status` does not have, as an object. It asks no server.
    fn overview(&self, shows_errors: bool) -> Value;
}

pub fn review_routes<P: Reviewed>() -> Router<P> {
    Router::new()
        .route("/api/access", get(access::<P>))
        .route("/api/overview", get(overview::<P>))
        .route("/api/audit-log", get(entries::<P>))
        .route("/api/dead-letters/browse", get(browse::<P>))
        .route("/api/dead-letters/held", get(held::<P>))
}

async fn access<P: Reviewed>(State(process): State<P>, headers: HeaderMap) -> Json<Value> {
    let needs = process.guard().needs(&headers);
    Json(json!({ "change": needs.is_none(), "needs": needs }))
}

async fn overview<P: Reviewed>(
    State(process): State<P>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Json<Value> {
    let shows_errors = process.shows_errors(&headers, &client);
    let mut overview = process.overview(shows_errors);
    // They name a path on this machine.
    overview["command_options"] = shows_errors.then(repeated_options).into();
    let mut outboxes = process.config().outbox.iter();
    overview["finds_keys"] = outboxes.any(|outbox| !outbox.key.is_empty()).into();
    overview["has_token_file"] = process.guard().has_token_file().into();
    Json(overview)
}

/// Takes a parameter that is a number out of `flags`.
fn take_number<T: std::str::FromStr>(flags: &mut Flags, name: &str) -> Result<Option<T>, Refused> {
    let Some((_, value)) = flags.extract_if(.., |(flag, _)| flag == name).last() else {
        return Ok(None);
    };
    let why = || format!("{name}: `{value}` is not a number");
    let number = value.parse().map(Some);
    number.map_err(|_| bad(why()))
}

async fn entries<P: Reviewed>(
    State(process): State<P>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
    Query(mut flags): Query<Flags>,
) -> Result<Json<Vec<AuditEntry>>, Refused> {
    let letters = process.letters(&mut flags)?;
    let limit = take_number(&mut flags, "limit")?.unwrap_or(ENTRIES);
    let letter = take_number(&mut flags, "dead_letter_id")?;
    let before = take_number(&mut flags, "before")?;
    if let Some((name, _)) = flags.first() {
        let why = format!("unknown parameter {name}; use limit, dead_letter_id, before");
        return Err(bad(why));
    }
    if !(0..=MOST_ENTRIES).contains(&limit) {
        let why = format!("limit must be from 0 to {MOST_ENTRIES}");
        return Err(bad(why));
    }
    let is_operator = process.is_operator(&headers, &client);
    if !is_operator {
        letters.wait_for_permit(&client).await?;
    }
    let entries = letters
        .operator
        .run(process.config(), is_operator, |operator| {
            Box::pin(async move { Ok(audit_log_before(operator, letter, before, limit).await?) })
        });
    let mut entries = answer(is_operator, entries).await?;
    if !(is_operator || client.is_here) {
        // It has addresses and names of operators, and the text of errors.
        entries.iter_mut().for_each(|entry| entry.detail = None);
    } else if !is_operator {
        let details = entries.iter_mut().filter_map(|entry| entry.detail.as_mut());
        for detail in details.filter_map(Value::as_object_mut) {
            // An operator's words may name a customer, and a tunnel arrives from this machine too.
            detail.remove("reason");
            // The server's error for a skipped transaction may quote a row.
            if let Some(error) = detail.get_mut("error") {
                *error = "its text needs the token".into();
            }
        }
    }
    Ok(Json(entries))
}

/// All held events, from which the page counts those that ignoring a selection releases.
async fn held<P: Reviewed>(
    State(process): State<P>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
    Query(mut flags): Query<Flags>,
) -> Result<Json<Held>, Refused> {
    let letters = process.letters(&mut flags)?;
    process.allow(&headers, &client)?;
    let held = letters.operator.run(process.config(), true, |operator| {
        Box::pin(async move { Ok(held_events(operator, MOST_MEMBERS).await?) })
    });
    let events = answer(true, held).await?;
    Ok(Json(Held { events }))
}

#[derive(Serialize)]
struct Held {
    /// `None` if they are more than [`MOST_MEMBERS`].
    events: Option<Vec<HeldEvent>>,
}

/// One page of a selection, and the size of the whole selection.
#[derive(Serialize)]
struct Browsed {
    counts: DeadLetterCounts,
    dead_letters: Vec<Shown>,
    /// For several of them at once.
    actions: Vec<Offer>,
    /// The whole selection, unless it is larger than parameter `members`. The page acts on these ids only.
    members: Option<Vec<Alike>>,
    /// The highest id of the selection. If the page reads `members` later, it leaves out those that came after it.
    last_id: Option<i64>,
    /// The times that the parameters have meant, which may have been ages.
    since: Option<Timestamp>,
    until: Option<Timestamp>,
}

/// Dead letters that the same actions include.
#[derive(Serialize)]
struct Alike {
    status: &'static str,
    verbs_in_list: Vec<&'static str>,
    ids: Vec<i64>,
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    listed: Listed,
    /// Events that wait behind it.
    held: i64,
    outcome: Outcome,
    verbs_in_list: Vec<&'static str>,
    /// `None` without the token.
    content: Option<Summary>,
}

async fn browse<P: Reviewed>(
    State(process): State<P>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
    Query(mut flags): Query<Flags>,
) -> Result<Json<Browsed>, Refused> {
    let letters = process.letters(&mut flags)?;
    let extent = Extent {
        offset: take_number(&mut flags, "offset")?.unwrap_or(0),
        length: PAGE,
        most_members: take_number(&mut flags, "members")?.unwrap_or(0),
    };
    if extent.most_members > MOST_MEMBERS {
        return Err(bad(format!("members must be at most {MOST_MEMBERS}")));
    }
    let (selection, with_content) = selection(&flags).map_err(bad)?;
    if with_content {
        return Err(bad("payloads are in /api/dead-letters only"));
    }
    let is_operator = has_token(&process, (&headers, &client), &selection, false)?;
    if !is_operator {
        letters.wait_for_permit(&client).await?;
    }
    let browsed = letters
        .operator
        .run(process.config(), is_operator, |operator| {
            Box::pin(read_page(operator, selection, extent, is_operator))
        });
    answer(is_operator, browsed).await.map(Json)
}

/// Returns the end of the second that `until` names. The page shows whole seconds, and a time that is
/// copied from a row must select that row.
fn through_second(until: Timestamp) -> Timestamp {
    if until.subsec_nanosecond() != 0 {
        return until;
    }
    until.checked_add(Duration::from_secs(1)).unwrap_or(until)
}

async fn read_page(
    operator: Operator<'_>,
    mut selection: Selection,
    extent: Extent,
    with_summaries: bool,
) -> anyhow::Result<Browsed> {
    let until = selection.until;
    selection.until = until.map(through_second);
    let found = window(operator, &selection, ListOrder::NewestFailure, extent).await?;
    let ids = found.ids;
    let mut pages = Pages::new(Selection::of(&ids), false);
    let mut listed = pages.next(operator).await?.unwrap_or_default();
    listed.sort_by_key(|listed| ids.iter().position(|id| *id == listed.letter.id));
    let held = held_behind(operator, &ids).await?;
    let mut contents = if with_summaries {
        summaries(operator, &ids).await?
    } else {
        listed.iter_mut().for_each(hide_quotes);
        Default::default()
    };
    let verbs =
        |status: Status, code: &str| verbs_in_list(operator.owner, &selection, status, code);
    let members = found.members.map(|members| {
        let alike = members.into_iter().map(|it| Alike {
            status: it.status.name(),
            verbs_in_list: verbs(it.status, it.error_code.as_deref().unwrap_or_default()),
            ids: it.ids,
        });
        alike.collect()
    });
    let shown = listed.into_iter().map(|listed| Shown {
        held: held.get(&listed.letter.id).copied().unwrap_or(0),
        outcome: listed.letter.outcome(),
        verbs_in_list: verbs(listed.letter.status, listed.letter.code()),
        content: contents.remove(&listed.letter.id),
        listed,
    });
    Ok(Browsed {
        counts: found.counts,
        dead_letters: shown.collect(),
        actions: offers_for(operator, &selection),
        members,
        last_id: found.last_id,
        since: selection.since,
        until,
    })
}
