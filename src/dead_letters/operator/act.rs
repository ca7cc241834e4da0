//! The verbs: each is a function of schema `walpost`, which decides, notes who did it and wakes the
//! publisher up.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio_postgres::{
    Client, Error,
    error::SqlState,
    types::{ToSql, Type},
};

use super::book::Book;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb<'a> {
    /// Publish this letter again.
    Replay(i64),
    /// Give this letter up.
    Ignore(i64, &'a str),
    /// Publish this event once more; makes a letter of its own.
    Resend {
        event_id: &'a str,
        /// The table that it is of, as letters name it; empty: only one has it.
        outbox: &'a str,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The letter and its new status.
    Done {
        id: i64,
        status: String,
    },
    Refused(Refusal),
}

/// Why not.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    /// With its state, by whom and when.
    pub text: String,
    /// The letter whose state forbids it; `None` when there is no letter.
    pub letter: Option<Standing>,
}

/// What a letter is at the moment, and who made it that.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Standing {
    pub id: i64,
    pub status: String,
    pub held_behind: Option<i64>,
    pub acted_by: Option<String>,
    pub acted_at: Option<Timestamp>,
}

impl Standing {
    /// Returns the message of `walpost.refuse`, for a dead letter whose function was not called.
    pub(super) fn refuse(&self, verb: &str) -> String {
        let Standing { id, status, .. } = self;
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
pub async fn act(client: &Client, book: &Book, verb: Verb<'_>) -> Result<Outcome, Error> {
    let done = match verb {
        Verb::Replay(id) => {
            let text = format!("SELECT {}replay($1)", book.functions());
            call(client, &text, &[(&id, Type::INT8)]).await
        }
        Verb::Ignore(id, reason) => {
            let values: &[Value] = &[(&id, Type::INT8), (&reason, Type::TEXT)];
            let text = format!("SELECT {}ignore($1, $2)", book.functions());
            call(client, &text, values).await
        }
        Verb::Resend { event_id, outbox } => {
            let of = "SELECT pg_catalog.set_config('walpost.outbox', $1, false)";
            client.query_typed(of, &[(&outbox, Type::TEXT)]).await?;
            let values: &[Value] = &[(&event_id, Type::TEXT)];
            call(client, "SELECT walpost.resend($1)", values).await
        }
    };
    match (done, verb) {
        (Ok(status), Verb::Replay(id) | Verb::Ignore(id, _)) => Ok(Outcome::Done { id, status }),
        (Ok(status), Verb::Resend { event_id, .. }) => {
            let id = resent(client, event_id).await?;
            Ok(Outcome::Done { id, status })
        }
        (Err(error), _) => Refusal::try_from(error).map(Outcome::Refused),
    }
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
    book: &Book,
    verb: Verb<'_>,
    actor: &Actor,
) -> Result<Outcome, Error> {
    let signature = begin_for(client, Some(actor)).await?;
    let outcome = act(client, book, verb).await?;
    end_for(client, signature, matches!(outcome, Outcome::Done { .. })).await?;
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
    let text = "SELECT coalesce(pg_catalog.max(id), 0) FROM walpost.audit_log";
    let after = client.query_typed_one(text, &[]).await?.try_get(0)?;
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
    let text = "UPDATE walpost.audit_log SET detail = coalesce(detail, '{}') || pg_catalog.jsonb_build_object('by', $1)
        WHERE id > $2 AND xmin = pg_catalog.pg_current_xact_id()::xid";
    client
        .query_typed(text, &[(&user, Type::TEXT), (&after, Type::INT8)])
        .await?;
    client.batch_execute("COMMIT").await
}

type Value<'a> = (&'a (dyn ToSql + Sync), Type);

async fn call(client: &Client, text: &str, values: &[Value<'_>]) -> Result<String, Error> {
    client.query_typed(text, values).await?[0].try_get(0)
}

/// The letter of the last resend of an event.
async fn resent(client: &Client, event_id: &str) -> Result<i64, Error> {
    let text = "SELECT coalesce(pg_catalog.max(id), 0) FROM walpost.dead_letter WHERE event_id = $1 AND error_class = 'resend'";
    let rows = client.query_typed(text, &[(&event_id, Type::TEXT)]).await?;
    rows[0].try_get(0)
}
