//! The unlogged sequence in which a publisher notes its settled [`position`]. `init` and `recover`
//! create it, because a publisher executes no DDL.
//!
//! A standby writes a new unlogged sequence to disk only at its next restartpoint. If it is promoted
//! earlier, the sequence has no row: it cannot be set or dumped, only replaced.

use tokio_postgres::{Client, Error, error::SqlState};

use super::position;
use crate::{
    base::{
        fix::{Fix, FixId, ManualAction, RunAs},
        problem::Problem,
    },
    core::RESERVE,
    postgres::client::{
        error::explain,
        quote::{ident, literal},
    },
};

/// Creates the missing sequences and replaces the damaged ones, for all ready slots and for `new_slot`.
pub async fn provide(client: &Client, new_slot: Option<&str>) -> anyhow::Result<()> {
    let text = format!(
        "SELECT slot FROM (SELECT slot FROM walpost.slot WHERE state = 'ready' UNION SELECT {}) s
         WHERE slot IS NOT NULL AND pg_catalog.current_setting('server_version_num')::int >= {}",
        new_slot.map_or("NULL".into(), literal),
        position::FIRST_VERSION
    );
    for row in client.query_typed(&text, &[]).await.map_err(explain)? {
        let name = position::sequence(row.try_get(0)?);
        let text = format!(
            include_str!("../../../sql/templates/sequence.sql"),
            name = name
        );
        match client.batch_execute(&text).await {
            // Publishing works without the sequence, and `run` and `check` name the fix.
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {}
            done => done.map_err(|e| explain(e).context(format!("cannot create {name}")))?,
        }
    }
    Ok(())
}

/// Returns a warning with its fix if `role`, the session's own, cannot use the sequence of `slot`.
pub async fn warning(client: &Client, slot: &str, role: &str) -> Result<Option<Problem>, Error> {
    let name = position::sequence(slot);
    let text = format!("SELECT pg_catalog.has_sequence_privilege('{name}', 'UPDATE') FROM {name}");
    let init = Fix::steps(FixId::CreateSequence)
        .text("run ")
        .walpost("init")
        .text(" as the owner of schema walpost");
    let role = ident(role);
    let grant = Fix::steps(FixId::GrantSequence)
        .text("let its owner run ")
        .sql(
            RunAs::SchemaOwner,
            format!("GRANT SELECT, UPDATE ON {name} TO {role}"),
        );
    let denied = ("is not granted to this role", grant);
    let (cause, fix) = match client.query_typed(&text, &[]).await {
        Ok(rows) if rows.is_empty() => ("was damaged by a promotion, so pg_dump fails", init),
        Ok(rows) if rows[0].try_get(0)? => return Ok(None),
        Ok(_) => denied,
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => denied,
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => ("is missing", init),
        Err(error) => return Err(error),
    };
    let cause = format!(
        "sequence {name} {cause}. Without it, a move of slot {slot} by less than {} MiB after an \
         unclean stop goes unnoticed",
        RESERVE >> 20
    );
    let fix = fix.text(", then ").manual(ManualAction::RestartPublisher);
    Ok(Some(Problem::new(cause, ": ", fix)))
}
