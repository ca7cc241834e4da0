//! Stores that `dead_letters.guard` has stopped a consumer because too many events failed. Otherwise
//! a service manager's restarts would turn the whole topic into dead letters.
//!
//! The newest dead letter carries the stop. So the operator's replay or ignore, which follows the
//! repair anyway, also lifts it.

use tokio_postgres::{Client, Row};

use super::statement::statement;
use crate::{
    base::{
        command_line::dead_letters_of,
        error::{Exit, Stop},
    },
    dead_letters::operator::replay_risk,
    stop,
};

/// `dead_letters.guard` has found too many failures. This ends the consumer, and `store` makes it last.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct GuardTripped {
    pub reason: String,
    /// The error code of the last event.
    pub code: String,
}

impl GuardTripped {
    /// Stores the stop, and returns it with advice. `None`: nothing was stored, because an operator has
    /// already replayed or ignored each dead letter that could carry it. `name` is the consumer's.
    pub async fn store(&self, client: &Client, name: &str) -> anyhow::Result<Option<Stop>> {
        // The replay of some codes has a risk, such as applying an event twice, and `replay --all` omits
        // those. For any other code the statement prefers a dead letter that `replay --all` reaches.
        let is_replay_safe = replay_risk(&self.code).is_none();
        let store = statement!("dead_letters/store_halt", name, self.reason, is_replay_safe);
        let row = store.query(client).await?.pop();
        row.map(|row| stop_of(name, &row, &self.reason)).transpose()
    }
}

/// Fails while the consumer of this name is stopped.
pub async fn check(client: &Client, name: &str) -> anyhow::Result<()> {
    let read = statement!("dead_letters/read_halt", name);
    let Some(row) = read.query(client).await?.pop() else {
        return Ok(());
    };
    // An earlier release appended the first errors to the reason. They may quote events, so they are cut off.
    let reason: &str = row.try_get("halt_reason")?;
    let reason = reason.split("; the first ones").next().unwrap_or_default();
    Err(stop_of(name, &row, reason)?.into())
}

fn stop_of(name: &str, dead_letter: &Row, reason: &str) -> anyhow::Result<Stop> {
    let letter: i64 = dead_letter.try_get("id")?;
    let code: &str = dead_letter.try_get("error_code")?;
    let command = dead_letters_of(Some(name));
    let advice = match replay_risk(code) {
        None => format!(
            "repair the cause, run {}",
            command.words("replay --all").inline()
        ),
        Some(risk) => format!(
            "its replay {risk}, so look at {}, ignore or replay those with the same --code",
            command.words("list").option("--code", code).inline()
        ),
    };
    let until = format!("until dead letter {letter} is replayed or ignored");
    let stop = stop!(
        Exit::Policy,
        "{reason}. Consumer {name} stays stopped {until}"
    );
    Ok(stop.with_fix(": ", &format!("{advice}, and start it again")))
}
