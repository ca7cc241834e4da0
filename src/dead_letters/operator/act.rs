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

/// Does it, in a transaction of its own. `from`: the address of who asked over HTTP, for the audit log.
pub async fn act(
    client: &Client,
    book: &Book,
    verb: Verb<'_>,
    from: Option<&str>,
) -> Result<Outcome, Error> {
    if let Some(from) = from {
        let text = "SELECT pg_catalog.set_config('walpost.client', $1, false)";
        client.query_typed(text, &[(&from, Type::TEXT)]).await?;
    }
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
        (Err(error), _) => match error.as_db_error() {
            Some(db) if *db.code() == SqlState::RAISE_EXCEPTION => {
                let letter = db.detail().and_then(|json| serde_json::from_str(json).ok());
                let text = db.message().to_owned();
                Ok(Outcome::Refused(Refusal { text, letter }))
            }
            _ => Err(error),
        },
    }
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
    let Some(user) = &actor.user else {
        return act(client, book, verb, Some(&actor.address)).await;
    };
    client.batch_execute("BEGIN").await?;
    let outcome = act(client, book, verb, Some(&actor.address)).await?;
    if let Outcome::Refused(_) = outcome {
        client.batch_execute("ROLLBACK").await?;
        return Ok(outcome);
    }
    let text = "UPDATE walpost.audit_log SET detail = coalesce(detail, '{}') || pg_catalog.jsonb_build_object('by', $1)
        WHERE id = (SELECT id FROM walpost.audit_log WHERE xmin = pg_catalog.pg_current_xact_id()::xid ORDER BY id DESC LIMIT 1)";
    client.query_typed(text, &[(user, Type::TEXT)]).await?;
    client.batch_execute("COMMIT").await?;
    Ok(outcome)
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
