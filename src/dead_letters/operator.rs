//! Dead letters as operators see them: selected, counted, explained and changed. The command, the HTTP
//! routes and the web UI only build a [`Request`] for [`plan`] and [`perform()`], and print the [`Report`].
//!
//! # Invariant
//!
//! Each change goes through an SQL function of schema `walpost`, which applies the rules and writes the
//! audit log. So an operator needs only `USAGE` on the schema, `SELECT` on the tables, and `EXECUTE`
//! on those functions.

mod actor;
mod batch;
mod count;
mod detail;
mod meaning;
mod others;
mod outcome;
mod owner;
mod perform;
mod reach;
mod report;
mod request;
mod resend;
mod review;
mod select;

use std::time::Duration;

use tokio_postgres::{Client, error::SqlState, types::Type};

pub use actor::Actor;
pub use count::{
    Counted, LetterOrder, Sizes, count, holding, ignored_events, letter_order, open, open_of, sizes,
};
pub use detail::{DeadLetter, DeadLetterContent, Listed, Outcome};
pub use meaning::{Offer, describe_failure, offers_for, verbs_in_list};
pub use others::warn_of_other_owners;
pub use outcome::{HeldEvent, held_behind, held_events, is_read};
pub use owner::DeadLetterOwner;
pub use perform::perform;
pub use reach::{ReplayReach, replay_risk};
pub use report::{Done, Refusal, Report};
pub use request::{Action, MOST_COUNTED, Request, Scope, plan};
pub use resend::{ResendGuard, ResendOptions, ResentEvent};
pub use review::{AuditEntry, Summary, audit_log, audit_log_before, summaries};
pub use select::{Candidate, Extent, ListOrder, Pages, Selection, content_bytes, one, window};

use crate::{
    base::error::{Exit, Stop},
    config::{Config, consumer::VersionGaps},
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::{explain, row_security_fix},
            quote::ident,
            settings,
        },
        schema_version,
    },
    stop,
};

/// The longest wait for a dead letter that another transaction has locked. Those of operators and of the
/// publisher are short, and the server ends a paused one after 5 s.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(8);

/// A prepared connection, and the publisher or consumer whose dead letters it concerns.
#[derive(Clone, Copy)]
pub struct Operator<'a> {
    pub client: &'a Client,
    pub info: &'a ConnInfo,
    pub config: &'a Config,
    pub owner: &'a DeadLetterOwner,
}

impl Operator<'_> {
    /// Adds the fix if the error is that of a statement.
    pub fn explain(self, error: anyhow::Error) -> anyhow::Error {
        let of_statement = |error| trouble(error, self.info);
        error.downcast().map_or_else(|other| other, of_statement)
    }

    /// Whether the owner is a consumer whose events wait for missing versions.
    fn holds_gaps(self) -> bool {
        let name = self.owner.consumer();
        let section = name.and_then(|name| self.config.consumer_of(name));
        section.is_some_and(|it| it.version_gaps == VersionGaps::Hold)
    }
}

/// Prepares a connection for the dead letters of this slot, and checks the schema's version.
pub async fn prepare(client: &Client, info: &ConnInfo, slot: &str) -> anyhow::Result<()> {
    let lock_timeout = LOCK_TIMEOUT.as_millis().to_string();
    client
        .query_typed(
            settings::OPERATOR,
            &[(&slot, Type::TEXT), (&lock_timeout, Type::TEXT)],
        )
        .await
        .map_err(explain)?;
    match client.query_typed(&schema_version::version(), &[]).await {
        Ok(rows) => {
            let version = rows.first().map(|row| row.try_get(0)).transpose()?;
            Ok(schema_version::check(version.unwrap_or(0), &info.database)?)
        }
        // Operators need no right on it.
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(()),
        Err(error) => Err(trouble(error, info)),
    }
}

/// Adds the fix to an error of a statement on dead letters.
pub fn trouble(error: tokio_postgres::Error, info: &ConnInfo) -> anyhow::Error {
    let (user, database) = (ident(&info.user), &info.database);
    let Some(code) = error.code().cloned() else {
        return error.into();
    };
    let row_security = row_security_fix(&error, &user);
    let cause = explain(error);
    let stop: Stop = if let Some(fix) = row_security {
        stop!(Exit::Error, "{cause:#}; {fix}")
    } else if code == SqlState::UNDEFINED_TABLE || code == SqlState::UNDEFINED_FUNCTION {
        stop!(
            Exit::Slot,
            "database {database} has no table of dead letters: {cause:#}; `walpost init` creates or migrates schema walpost"
        )
    } else if code == SqlState::INSUFFICIENT_PRIVILEGE {
        let cause = format!("{cause:#}");
        let (tables, functions) = match cause.contains("consumer_") {
            true => (
                "walpost.consumer_dead_letter, walpost.consumer_position",
                "walpost.consumer_replay(bigint), walpost.consumer_ignore(bigint, text)",
            ),
            false => (
                "walpost.dead_letter",
                "walpost.replay(bigint), walpost.ignore(bigint, text), walpost.resend(text)",
            ),
        };
        stop!(
            Exit::Error,
            "{cause}; let its owner grant the rights of an operator: GRANT USAGE ON SCHEMA walpost TO {user}; GRANT SELECT ON \
             {tables}, walpost.audit_log TO {user}; GRANT EXECUTE ON FUNCTION {functions} TO {user}"
        )
    } else if code == SqlState::READ_ONLY_SQL_TRANSACTION {
        stop!(
            Exit::Error,
            "{cause:#}: the server is a standby or read-only; connect to the primary"
        )
    } else if code == SqlState::LOCK_NOT_AVAILABLE {
        stop!(
            Exit::Error,
            "{cause:#}: another session has locked the dead letter or its partition for too long; look at pg_stat_activity, then try again"
        )
    } else {
        return cause;
    };
    stop.into()
}

#[cfg(test)]
mod tests {
    use crate::{cli::docs::Page, core::dead_letter::state::Status};

    /// The manual's pages can't fall behind.
    #[test]
    fn the_manual_has_every_status_and_the_rights_that_are_printed() {
        let manual = Page::DeadLetters.text();
        for status in Status::ALL {
            let row = format!("\n| `{}` | ", status.name());
            assert!(manual.contains(&row), "{row}");
        }
        let manual = Page::Administration.text();
        let rights = include_str!("../../sql/templates/operators.sql");
        let grants = rights
            .lines()
            .filter_map(|line| line.strip_prefix("-- GRANT"));
        assert_eq!(grants.clone().count(), 3);
        for grant in grants {
            assert!(manual.contains(&format!("\nGRANT{grant}\n")), "{grant}");
        }
    }
}
