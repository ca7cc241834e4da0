//! The result of an operator's request. Its JSON is that of the command.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio_postgres::{Error, error::SqlState};

use super::owner::DeadLetterOwner;

#[derive(Debug, Default, Serialize)]
pub struct Report {
    #[serde(flatten)]
    pub owner: DeadLetterOwner,
    pub done: Vec<Done>,
    pub refused: Vec<Refusal>,
    /// How many dead letters of each code a replay has left out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub needs_code: BTreeMap<String, u64>,
    /// How many of the ignored events only waited for another.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub never_failed: Option<usize>,
    pub warnings: Vec<String>,
    /// Why the whole request was rejected.
    #[serde(skip)]
    pub rejection: Option<String>,
    /// How many dead letters the selection has.
    #[serde(skip)]
    pub matches: u64,
    /// The planned dead letters for which no time was left.
    #[serde(skip)]
    pub untried: Vec<i64>,
}

/// A dead letter that was changed, or created by a resend.
#[derive(Debug, Default, Serialize)]
pub struct Done {
    pub id: i64,
    pub status: String,
    pub event_id: Option<String>,
    /// The dead letter whose event this one resends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resend_of: Option<i64>,
    /// It is resolved, but was not applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
    /// It was to be ignored, but a resend had published its event.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub already_published: bool,
    /// It only waited for another event.
    #[serde(skip)]
    pub has_never_failed: bool,
}

#[derive(Debug, Default, Serialize)]
pub struct Refusal {
    /// `None` for an event without a dead letter.
    pub id: Option<i64>,
    pub event_id: Option<String>,
    pub error: String,
    /// The dead letter whose status forbids the action.
    #[serde(skip)]
    pub obstacle: Option<CurrentStatus>,
    /// Its error code, if the selection was too wide to replay it.
    #[serde(skip)]
    pub needs_code: Option<String>,
}

impl Refusal {
    pub fn new(id: Option<i64>, event_id: Option<String>, error: String) -> Refusal {
        Refusal {
            id,
            event_id,
            error,
            ..Refusal::default()
        }
    }

    pub(super) fn missing(owner: &DeadLetterOwner, id: i64) -> Refusal {
        Refusal::new(Some(id), None, format!("{owner} has no dead letter {id}"))
    }

    /// Reads the refusal that a function of schema `walpost` has raised. Any other error is returned.
    pub(super) fn raised(id: Option<i64>, error: Error) -> Result<Refusal, Error> {
        match error.as_db_error() {
            Some(db) if *db.code() == SqlState::RAISE_EXCEPTION => Ok(Refusal {
                obstacle: db.detail().and_then(|json| serde_json::from_str(json).ok()),
                ..Refusal::new(id, None, db.message().to_owned())
            }),
            _ => Err(error),
        }
    }
}

/// A dead letter's present status, and who set it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CurrentStatus {
    pub id: i64,
    pub status: String,
    pub held_behind: Option<i64>,
    pub acted_by: Option<String>,
    pub acted_at: Option<Timestamp>,
}

impl CurrentStatus {
    /// Words a refusal as SQL function `walpost.refuse` does, for a batch that has skipped this dead letter.
    pub(super) fn refuse(&self, verb: &str) -> String {
        let CurrentStatus { id, status, .. } = self;
        let mut text = format!("dead letter {id} cannot be {verb}: it is {status}");
        if let Some(first) = self.held_behind.filter(|_| status == "held") {
            text += &format!(" and waits behind {first}");
        }
        if let (Some(by), Some(at)) = (&self.acted_by, self.acted_at) {
            text += &format!(" (by {by} at {at})");
        }
        text
    }
}
