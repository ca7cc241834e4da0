//! The statements of one check, which are pipelined so that they cost a single round trip.
//!
//! The server runs them in this order:
//!
//! 1. Record the settled LSN of the [`Note`] in an unlogged sequence, which writes no WAL.
//! 2. Read a *horizon*: the end of the WAL, and the oldest transaction that is open there. It comes before
//!    step 3, which adds WAL. If the slot is lost, horizons tell `recover` which rows were published.
//! 3. Write the rest of the note into `walpost.slot`.
//! 4. Query the *variant*: which tables and functions this server offers to the query of step 5.
//! 5. Query the [`SlotFacts`], the state of slot and publication. They come last, to include the note.
//!
//! Step 5 cannot wait for the result of step 4, so it uses the variant of the last check. If that
//! has changed, the facts are queried again in a second round trip.

use tokio_postgres::{Client, Error};

use super::statements::{self, check_failure};
use crate::{
    base::error::Failure,
    core::{Note, RESERVE},
    postgres::{
        client::conninfo::ConnInfo,
        slot::{
            diagnosis::health,
            facts::{Names, SlotFacts},
            horizon::{PendingHorizon, PendingHorizons},
            query::{Prepared, QueryVariant, facts_in, prepare, variant},
            store::SlotStore,
        },
    },
};

/// The open connection on which a check runs, and the slot that it checks.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub client: &'a Client,
    pub info: &'a ConnInfo,
    pub names: &'a Names,
    /// The connection is known to lead to the server that the stream reads. Steps 2 and 3 need that.
    pub is_verified: bool,
}

/// The result of step 3.
enum NoteOutcome {
    /// There was nothing to write, or the connection is not verified.
    Skipped,
    Written,
    /// Another session holds a lock. The text is the warning.
    Locked(String),
}

/// Runs the statements of each check, and remembers what the next one can reuse.
#[derive(Default)]
pub(super) struct RoundTrip {
    /// The variant that the last check found.
    variant: Option<QueryVariant>,
    /// The statements of that variant, prepared on the present connection.
    prepared: Option<Prepared>,
    lock_warning: Option<String>,
}

impl RoundTrip {
    /// Forgets the prepared statements, which belong to a connection.
    pub fn on_new_connection(&mut self) {
        self.prepared = None;
    }

    /// Returns the warning for the last note, if a lock kept it from being written.
    pub fn lock_warning(&self) -> Option<String> {
        self.lock_warning.clone()
    }

    /// Writes the note, adds a horizon to `horizons`, and returns the facts.
    pub async fn run(
        &mut self,
        target: Target<'_>,
        note: Option<&Note>,
        horizons: &mut PendingHorizons,
    ) -> Result<SlotFacts, Failure> {
        let Target { client, names, .. } = target;
        let failure = |error| check_failure(error, target.info);
        // A future sends its statement when it is first polled, and `biased` polls them in order.
        let (noted, written, current_variant, guessed_facts, prepared) = tokio::join!(
            biased;
            note_settled_lsn(target, note),
            self.read_horizon_and_write(target, note),
            variant(client, names, self.prepared.as_ref()),
            self.facts_by_last_variant(target),
            self.prepare_last_variant(client),
        );
        let (horizon, outcome) = written?;
        let current_variant = current_variant.map_err(failure)?;
        let is_same_variant = self.variant.as_ref() == Some(&current_variant);
        let (facts, prepared) = match guessed_facts {
            Some(facts) if is_same_variant => (Ok(facts), prepared),
            _ => (facts_in(client, names, &current_variant, None).await, None),
        };
        self.variant = Some(current_variant);
        self.prepared = prepared;
        if let Some(horizon) = horizon {
            horizons.push(horizon);
        }
        match outcome {
            NoteOutcome::Skipped => {}
            NoteOutcome::Written => self.lock_warning = None,
            NoteOutcome::Locked(warning) => self.lock_warning = Some(warning),
        }
        let facts = facts.map_err(failure)?;
        // If step 1 failed and the facts are bad, they explain the cause better than its error does.
        match noted {
            Err(error) if !facts.server.in_recovery && health(&facts, names).is_ok() => {
                Err(failure(error))
            }
            _ => Ok(facts),
        }
    }

    /// Runs steps 2 and 3.
    async fn read_horizon_and_write(
        &self,
        target: Target<'_>,
        note: Option<&Note>,
    ) -> Result<(Option<PendingHorizon>, NoteOutcome), Failure> {
        let (Some(note), true) = (note, target.is_verified) else {
            return Ok((None, NoteOutcome::Skipped));
        };
        // An error is ignored here. Without a horizon, `recover` only publishes more rows again.
        let horizon = async {
            self.variant.as_ref().filter(|it| it.reads_transactions())?;
            PendingHorizon::current(target.client).await.ok()
        };
        let (horizon, outcome) = tokio::join!(biased; horizon, write_progress(target, note));
        Ok((horizon, outcome?))
    }

    /// Runs step 5. Returns `None` at the first check, or if the query fails.
    async fn facts_by_last_variant(&self, target: Target<'_>) -> Option<SlotFacts> {
        let variant = self.variant.as_ref()?;
        let facts = facts_in(target.client, target.names, variant, self.prepared.as_ref());
        facts.await.ok()
    }

    /// Returns the prepared statements of the last variant, and prepares them first if necessary.
    async fn prepare_last_variant(&self, client: &Client) -> Option<Prepared> {
        match (&self.variant, &self.prepared) {
            (Some(variant), None) => prepare(client, variant).await.ok(),
            (_, prepared) => prepared.clone(),
        }
    }
}

/// Runs step 1, even on a connection that is not verified. The LSN is confirmed as soon as the check has
/// succeeded, and a slot beyond the recorded LSN would look as if another program had moved it.
async fn note_settled_lsn(target: Target<'_>, note: Option<&Note>) -> Result<(), Error> {
    if let Some(note) = note
        && let Some(settled) = note.settled
    {
        let store = SlotStore::new(target.client, &target.names.slot);
        store.note_settled(note.epoch, settled).await?;
    }
    Ok(())
}

/// Runs step 3. A lock on the tables causes only a warning, because a failed check would suspend all
/// sending. The slot can still advance within the [`RESERVE`] that an earlier note has recorded.
async fn write_progress(target: Target<'_>, note: &Note) -> Result<NoteOutcome, Failure> {
    if note.is_empty() {
        return Ok(NoteOutcome::Skipped);
    }
    let client = target.client;
    let slot = &target.names.slot;
    let written = async {
        SlotStore::new(client, slot).record_progress(note).await?;
        if note.horizon {
            statements::write_horizon(client).await?;
        }
        Ok(())
    };
    match written.await {
        Ok(()) => Ok(NoteOutcome::Written),
        Err(error) if statements::is_lock_timeout(&error) => {
            let holders = statements::lock_holders(client).await;
            Ok(NoteOutcome::Locked(format!(
                "the progress of slot {slot} cannot be written, as walpost.slot or walpost.mark is locked by {holders}. Publishing \
                 goes on, but the slot moves at most {} MiB further: end that transaction",
                RESERVE >> 20
            )))
        }
        Err(error) => Err(check_failure(error, target.info)),
    }
}
