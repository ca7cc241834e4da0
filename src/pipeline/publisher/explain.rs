//! Finds the cause behind a failure, and adds what an operator needs to act on it.

use anyhow::anyhow;
use tokio_postgres::error::SqlState;
use tracing::warn;

use super::slot::SlotKeeper;
use crate::{
    base::error::{Exit, Failure, Stop},
    core::wal::position::Lsn,
    postgres::{
        client::server_error::ServerError, outbox::unpublished::at_stake::at_stake,
        slot::publication::Missed,
    },
};

/// Replaces a fatal error by its root cause. A fatal error at the slot also reports how many rows are waiting.
pub async fn explain_fatal(slot: &mut SlotKeeper, stop: Stop) -> Stop {
    let stop = root_cause(slot, stop).await;
    let Some(facts) = slot.last_facts().filter(|_| stop.exit == Exit::Slot) else {
        return stop;
    };
    match at_stake(slot.info(), slot.names(), slot.mappings(), &facts).await {
        Some(stake) => Stop::new(Exit::Slot, anyhow!("{stop}. {stake}")),
        None => stop,
    }
}

/// Checks the slot after a fatal error at an event. A publication that omits a column makes every event
/// look broken, and repairing the events would not help.
async fn root_cause(slot: &mut SlotKeeper, stop: Stop) -> Stop {
    if slot.record_missed_rows(&stop).await || stop.exit != Exit::Policy {
        return stop;
    }
    match slot.check().await {
        Err(Failure::Fatal(cause)) if cause.exit != Exit::Policy => {
            warn!("{stop}");
            slot.record_missed_rows(&cause).await;
            cause
        }
        _ => stop,
    }
}

/// Resolves SQLSTATE 42704 on the stream. It means a missing slot, or a publication that did not
/// exist at some position of the stream; a check distinguishes the two.
pub async fn explain_stream_failure(slot: &mut SlotKeeper, failure: Failure) -> Failure {
    let Failure::Transient(error) = failure else {
        return failure;
    };
    if ServerError::code_of(&error) != Some(SqlState::UNDEFINED_OBJECT) {
        return Failure::Transient(error);
    }
    match slot.check().await {
        Ok(facts) => {
            let names = slot.names();
            let confirmed = facts.slot.and_then(|slot| slot.confirmed_flush_lsn);
            let missed = Missed {
                publication: names.publication.clone(),
                after: confirmed.unwrap_or(Lsn::ZERO),
            };
            let text = format!("slot {} cannot be read any further: {error:#}", names.slot);
            Stop::new(Exit::Slot, anyhow::Error::new(missed).context(text)).into()
        }
        Err(Failure::Fatal(stop)) => stop.into(),
        Err(Failure::Transient(_)) => Failure::Transient(error),
    }
}
