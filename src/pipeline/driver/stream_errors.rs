//! Tells the engine what an error or a warning on the replication stream means.

use tokio_postgres::error::SqlState;

use crate::{
    base::error::{Exit, Failure, Stop},
    core::{Event, wal::position::Lsn},
    os::memory,
    postgres::{client::server_error::ServerError, slot::publication::Missed},
};

/// Returns the event for a failure of the source.
pub fn event_of_failure(failure: Failure) -> Event {
    Event::StreamFailed {
        is_undecodable: is_undecodable(&failure),
        failure,
    }
}

/// Returns whether the stream failed at a transaction's content, and so would fail there again.
fn is_undecodable(failure: &Failure) -> bool {
    let Failure::Transient(error) = failure else {
        return false;
    };
    let server = error.chain().find_map(|cause| cause.downcast_ref());
    // The publication did not exist when the transaction was written.
    let is_missed = ServerError::code_of(error) == Some(SqlState::UNDEFINED_OBJECT);
    server.is_some_and(ServerError::is_of_content) || is_missed || error.is::<memory::NoRoom>()
}

/// Returns the event for a notice that arrived after the LSN `received`, unless it is harmless.
pub fn event_of_notice(notice: &ServerError, publication: &str, received: Lsn) -> Option<Event> {
    if notice.severity != "WARNING" {
        return None;
    }
    match notice.routine.as_deref() {
        // PostgreSQL 18 skips the rows of a missing publication with only this warning.
        Some("LoadPublications") => {
            let missed = Missed {
                publication: publication.to_owned(),
                after: received,
            };
            Some(Event::StreamFailed {
                failure: Stop::new(Exit::Slot, missed).into(),
                is_undecodable: true,
            })
        }
        // The walsender waits for a standby server that must receive the WAL first.
        Some("StandbySlotsHaveCaughtup") => None,
        _ => Some(Event::Warning),
    }
}
