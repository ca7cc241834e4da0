//! Finds the cause behind a failure, and adds what an operator needs to act on it.

use anyhow::anyhow;
use tokio_postgres::error::SqlState;
use tracing::warn;

use super::{halt::within_timeout, slot::SlotKeeper};
use crate::{
    base::error::{Exit, Failure, Stop},
    core::wal::position::Lsn,
    postgres::{
        client::server_error::ServerError,
        outbox::unpublished::at_stake::at_stake,
        slot::{publication::Missed, stale},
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

/// Replaces the server's error on the stream by its cause, if that needs an operator.
pub async fn explain_stream_failure(slot: &mut SlotKeeper, failure: Failure) -> Failure {
    let Failure::Transient(error) = failure else {
        return failure;
    };
    match ServerError::code_of(&error) {
        Some(SqlState::UNDEFINED_OBJECT) => explain_undefined_object(slot, error).await,
        Some(SqlState::INTERNAL_ERROR) => explain_internal_error(slot, error).await,
        _ => Failure::Transient(error),
    }
}

/// The server reports a missing row of the catalogue as an internal error. After a promotion that shows a stale slot, so the failure is
/// recorded for `status` and `recover`.
async fn explain_internal_error(slot: &mut SlotKeeper, error: anyhow::Error) -> Failure {
    let is_stale = slot
        .check()
        .await
        .is_ok_and(|it| stale::is_catching_up(&it));
    if is_stale
        && within_timeout(stale::record_undecodable(slot.info(), &slot.names().slot))
            .await
            .is_ok()
        && let Err(Failure::Fatal(stop)) = slot.check().await
    {
        warn!("{error:#}");
        return stop.into();
    }
    Failure::Transient(error)
}

/// The error means a missing slot, or a publication that did not exist at some position of the stream. A check distinguishes
/// the two.
async fn explain_undefined_object(slot: &mut SlotKeeper, error: anyhow::Error) -> Failure {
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
