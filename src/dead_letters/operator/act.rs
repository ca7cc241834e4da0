//! Replays, ignores or resends one dead letter. Each action calls a function of schema `walpost`, which
//! decides whether it is allowed, logs who did it, and wakes the publisher.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio_postgres::{Client, Error, error::SqlState, types::Type};

use super::owner::DeadLetterOwner;
use crate::{dead_letters::store::Values, postgres::client::script::sql_file};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb<'a> {
    /// Publish this dead letter again.
    Replay(i64),
    /// Give this dead letter up.
    Ignore(i64, &'a str),
    /// Publish this event once more; makes a dead letter of its own.
    Resend {
        event_id: &'a str,
        /// The event's outbox table, with its schema. It may be empty if only one table has that event id.
        outbox: &'a str,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub enum ActionOutcome {
    /// The dead letter and its new status.
    Done {
        id: i64,
        status: String,
    },
    Refused(Refusal),
}

/// Why an action was refused.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    /// Names the dead letter's status, and who set it when.
    pub text: String,
    /// The dead letter whose state forbids it; `None` when there is no dead letter.
    pub letter: Option<CurrentStatus>,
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

impl TryFrom<Error> for Refusal {
    type Error = Error;

    fn try_from(error: Error) -> Result<Refusal, Error> {
        match error.as_db_error() {
            Some(db) if *db.code() == SqlState::RAISE_EXCEPTION => Ok(Refusal {
                text: db.message().to_owned(),
                letter: db.detail().and_then(|json| serde_json::from_str(json).ok()),
            }),
            _ => Err(error),
        }
    }
}

/// Calls the verb's function.
pub async fn act(
    client: &Client,
    owner: &DeadLetterOwner,
    verb: Verb<'_>,
) -> Result<ActionOutcome, Error> {
    let done = match verb {
        Verb::Replay(id) => {
            let text = match owner {
                DeadLetterOwner::Slot(_) => "SELECT walpost.replay($1) AS status",
                DeadLetterOwner::Consumer(_) => "SELECT walpost.consumer_replay($1) AS status",
            };
            call(client, text, &[(&id, Type::INT8)]).await
        }
        Verb::Ignore(id, reason) => {
            let text = match owner {
                DeadLetterOwner::Slot(_) => "SELECT walpost.ignore($1, $2) AS status",
                DeadLetterOwner::Consumer(_) => "SELECT walpost.consumer_ignore($1, $2) AS status",
            };
            call(client, text, &[(&id, Type::INT8), (&reason, Type::TEXT)]).await
        }
        Verb::Resend { event_id, outbox } => {
            let text = "SELECT pg_catalog.set_config('walpost.outbox', $1, false)";
            client.query_typed(text, &[(&outbox, Type::TEXT)]).await?;
            let values: Values = &[(&event_id, Type::TEXT)];
            call(client, "SELECT walpost.resend($1) AS status", values).await
        }
    };
    match (done, verb) {
        (Ok(status), Verb::Replay(id) | Verb::Ignore(id, _)) => {
            Ok(ActionOutcome::Done { id, status })
        }
        (Ok(status), Verb::Resend { event_id, .. }) => {
            let id = resent(client, event_id).await?;
            Ok(ActionOutcome::Done { id, status })
        }
        (Err(error), _) => Refusal::try_from(error).map(ActionOutcome::Refused),
    }
}

/// Acts in one transaction, and returns the outcome of each verb. A refusal undoes no other action.
pub async fn act_together(
    client: &Client,
    owner: &DeadLetterOwner,
    verbs: impl Iterator<Item = Verb<'_>>,
) -> Result<Vec<ActionOutcome>, Error> {
    let mut outcomes = Vec::new();
    client.batch_execute("BEGIN; SAVEPOINT action").await?;
    for verb in verbs {
        let outcome = act(client, owner, verb).await?;
        let next = match outcome {
            ActionOutcome::Done { .. } => "RELEASE action; SAVEPOINT action",
            ActionOutcome::Refused(_) => "ROLLBACK TO action",
        };
        client.batch_execute(next).await?;
        outcomes.push(outcome);
    }
    client.batch_execute("COMMIT").await?;
    Ok(outcomes)
}

/// Makes this session's resends publish the rows in the outbox tables, and no stored copy.
pub async fn resend_from_table(client: &Client) -> Result<(), Error> {
    client.batch_execute("SET walpost.from_table = on").await
}

/// The origin of a request over HTTP, for the audit log.
#[derive(Clone, Debug)]
pub struct Actor {
    pub address: String,
    /// The user that a proxy has named.
    pub user: Option<String>,
}

/// Acts as [`act`] does, and adds the user to the entry of the audit log in the same transaction.
/// After an error the connection may be within that transaction, and must be closed.
pub async fn act_for(
    client: &Client,
    owner: &DeadLetterOwner,
    verb: Verb<'_>,
    actor: &Actor,
) -> Result<ActionOutcome, Error> {
    let signature = begin_for(client, Some(actor)).await?;
    let outcome = act(client, owner, verb).await?;
    end_for(
        client,
        signature,
        matches!(outcome, ActionOutcome::Done { .. }),
    )
    .await?;
    Ok(outcome)
}

/// The user whom the open transaction's entries in the audit log will name.
pub(super) struct Signature<'a> {
    user: &'a str,
    /// Those entries have higher ids.
    after: i64,
}

/// Sets the actor's address for the audit log. Begins a transaction if the actor has a user.
pub(super) async fn begin_for<'a>(
    client: &Client,
    actor: Option<&'a Actor>,
) -> Result<Option<Signature<'a>>, Error> {
    let Some(Actor { address, user }) = actor else {
        return Ok(None);
    };
    let text = "SELECT pg_catalog.set_config('walpost.client', $1, false)";
    client.query_typed(text, &[(address, Type::TEXT)]).await?;
    let Some(user) = user else {
        return Ok(None);
    };
    client.batch_execute("BEGIN").await?;
    let text = "SELECT coalesce(pg_catalog.max(id), 0) AS id FROM walpost.audit_log";
    let after = client.query_typed_one(text, &[]).await?.try_get("id")?;
    Ok(Some(Signature { user, after }))
}

/// Ends the transaction of [`begin_for`], if there is one.
pub(super) async fn end_for(
    client: &Client,
    signature: Option<Signature<'_>>,
    is_done: bool,
) -> Result<(), Error> {
    let Some(Signature { user, after }) = signature else {
        return Ok(());
    };
    if !is_done {
        return client.batch_execute("ROLLBACK").await;
    }
    let text = sql_file!("dead_letters/operator/sign_entries");
    client
        .query_typed(text, &[(&user, Type::TEXT), (&after, Type::INT8)])
        .await?;
    client.batch_execute("COMMIT").await
}

async fn call(client: &Client, text: &str, values: Values<'_>) -> Result<String, Error> {
    client
        .query_typed_one(text, values)
        .await?
        .try_get("status")
}

/// Returns the id of an event's last resend. A resend is stored as a dead letter of class `resend`.
async fn resent(client: &Client, event_id: &str) -> Result<i64, Error> {
    let text = "SELECT coalesce(pg_catalog.max(id), 0) AS id FROM walpost.dead_letter WHERE event_id = $1 AND error_class = 'resend'";
    let rows = client.query_typed(text, &[(&event_id, Type::TEXT)]).await?;
    rows[0].try_get("id")
}
