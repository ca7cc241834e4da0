//! What a lane asks of the consumer's database. Each function is one statement, or several that nothing depends on in
//! between; any of them may find the connection lost. One that returns nothing may be sent with the next, which then
//! reports its error.

use std::{collections::HashMap, time::Duration};

use tracing::warn;

use super::{
    decision::{InboxFacts, NewDeadLetter, WaitReason},
    identity::Aggregate,
    record::ConsumerRecord,
    versions::{VersionGaps, VersionGuard, VersionVerdict},
};
use crate::core::dead_letter::{messages::Fault, privacy::public, rule, state::Change};

/// What the owner's last transaction left in the partition's row. Random: a database that was put back to a backup must
/// not come to the same one again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencingToken(pub i64);

/// A partition as its owner left it.
#[derive(Clone, Copy, Debug)]
pub struct Ownership {
    pub partition: i32,
    pub token: FencingToken,
    /// The first offset that is not settled.
    pub position: i64,
    /// Gaps that operators had accepted in the partition when it was taken over.
    pub gaps_accepted: i32,
}

impl Ownership {
    /// No record comes before `to`: what is there ends transactions of producers. `false`: the partition is not as its owner
    /// left it.
    pub async fn pass<S: PartitionStore>(
        &mut self,
        store: &mut S,
        to: i64,
    ) -> Result<bool, S::Error> {
        if !store.begin(self).await? {
            return Ok(false);
        }
        let passed = Ownership {
            position: to,
            ..*self
        };
        let token = store.commit(&passed, &[]).await?;
        *self = Ownership { token, ..passed };
        Ok(true)
    }
}

/// What became of calls of the handler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult {
    Applied,
    /// It may do better later.
    Transient(Fault),
    /// It would fail again.
    Permanent(Fault),
}

impl CallResult {
    pub fn error_code(&self) -> Option<&str> {
        match self {
            CallResult::Applied => None,
            CallResult::Transient(fault) | CallResult::Permanent(fault) => Some(&fault.code),
        }
    }
}

/// Which of the due dead letters are taken first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdOrder {
    OldestFirst,
    NewestFirst,
}

/// A dead letter that is to be run.
#[derive(Clone, Debug)]
pub struct DueDeadLetter {
    pub id: i64,
    /// Failed ones since it became a letter.
    pub attempts: u32,
    pub record: ConsumerRecord,
    /// It has waited for a version: see [`super::VersionGuard`].
    pub is_gap: bool,
    /// An operator has replayed it although its version is out of order.
    pub is_accepted: bool,
}

impl DueDeadLetter {
    /// Whether this record, which is read and not settled, goes first. A change can have several
    /// events, and a gap letter would make all but the first of them late.
    pub fn yields_to(&self, record: &ConsumerRecord) -> bool {
        let own = &self.record;
        self.is_gap
            && record.key == own.key
            && record.scope == own.scope
            && record.version < own.version
    }

    /// Returns its end if it must not be called.
    pub(super) fn outcome_without_call(&self, versions: &VersionGuard) -> Option<RetryOutcome> {
        if let Some(fault) = &self.record.fault {
            return Some(RetryOutcome::Failed(fault.clone(), None));
        }
        match versions.judge_letter(self) {
            VersionVerdict::Apply => None,
            VersionVerdict::Stale => Some(RetryOutcome::Stale),
            VersionVerdict::Late(applied) => Some(RetryOutcome::Failed(
                WaitReason::Late(applied).fault()?,
                None,
            )),
            VersionVerdict::Gap(missing) => Some(RetryOutcome::Waits {
                fault: WaitReason::Version(missing).fault()?,
                version: self.record.version.unwrap_or(missing),
                is_due: versions.has_no_gap(&self.record),
            }),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryOutcome {
    Resolved,
    /// It is resolved without a call, because a higher version was applied.
    Stale,
    /// `None`: it is dead.
    Failed(Fault, Option<Duration>),
    /// It is a gap letter from now on, which costs no attempt.
    Waits {
        fault: Fault,
        version: i64,
        is_due: bool,
    },
}

impl RetryOutcome {
    pub fn change(&self) -> Change {
        match self {
            RetryOutcome::Resolved | RetryOutcome::Stale => Change::Resolve,
            RetryOutcome::Failed(_, pause) => rule::after_failure(*pause),
            RetryOutcome::Waits { .. } => Change::Fail,
        }
    }

    /// After the commit, so that the log agrees with the table.
    pub(super) fn log(&self, id: i64) {
        if let RetryOutcome::Failed(fault, pause) = self {
            let (code, text, dead) = (&fault.code, public(fault), pause.is_none());
            warn!(code, dead, "dead letter {id} failed: {text}");
        }
    }
}

#[expect(
    async_fn_in_trait,
    reason = "whether the future can change threads is up to the session"
)]
pub trait PartitionStore {
    /// The connection is lost, or the server refused a statement of ours: the transaction is over. If this was its commit, it
    /// may have got through.
    type Error;

    /// Waits for the transaction of the last owner, and leaves a token of ours. The partition's open letters then have, and
    /// claim, the event ids that today's configuration gives them.
    async fn take_over(&mut self, partition: i32) -> Result<Ownership, Self::Error>;

    /// Begins a transaction that locks the partition's row. `false`: the partition is not as its owner left it, and no
    /// transaction is open.
    async fn begin(&mut self, ownership: &Ownership) -> Result<bool, Self::Error>;

    /// With no record to apply, and without a transaction: whether a letter can be run that is not one of `except`.
    /// `None`: the partition is not as its owner left it.
    async fn has_due_letter(
        &mut self,
        ownership: &Ownership,
        except: &[i64],
    ) -> Result<Option<bool>, Self::Error>;

    /// Claims the ids of these records' events, and then reads what is known of them.
    async fn claim(&mut self, records: &[&ConsumerRecord]) -> Result<InboxFacts, Self::Error>;

    /// Takes back claims of this transaction.
    async fn unclaim(&mut self, records: &[&ConsumerRecord]) -> Result<(), Self::Error>;

    /// Reads the highest applied version of each of these distinct aggregates that has one. In a transaction it locks them
    /// all: after partitions were added, two owners may have events of one key.
    async fn read_versions(
        &mut self,
        of: &[Aggregate],
    ) -> Result<Vec<(Aggregate, i64)>, Self::Error>;

    /// Stores that these versions are applied. A stored version never goes down.
    async fn raise_versions(
        &mut self,
        versions: &HashMap<Aggregate, i64>,
    ) -> Result<(), Self::Error>;

    /// Does what [`PartitionStore::read_versions`] does. If gaps hold, it also reads the range of each aggregate's open gap letters.
    async fn read_version_guard(
        &mut self,
        of: &[Aggregate],
        gaps: VersionGaps,
    ) -> Result<VersionGuard, Self::Error>;

    /// Makes those gap letters due whose predecessors are these versions, or lower ones.
    async fn wake_gap_letters(
        &mut self,
        applied: &HashMap<Aggregate, i64>,
    ) -> Result<(), Self::Error>;

    /// Calls the handler for these records, in order. Unless all is done, no effect is left.
    async fn call(&mut self, records: &[&ConsumerRecord]) -> Result<CallResult, Self::Error>;

    /// Locks up to `most` letters of the partition that are due or were asked for, each the first open one of its key, and
    /// makes them `replaying`. None is one of `except`. Gap letters come after all others of their key, by version.
    async fn lock_due_letters(
        &mut self,
        except: &[i64],
        most: usize,
        order: IdOrder,
    ) -> Result<Vec<DueDeadLetter>, Self::Error>;

    /// Locks for each of `heads` up to `each` open letters that come next in its key, in order. They end before the first
    /// that waits for its time or an operator, or that is of another partition. A gap letter is followed by the
    /// next gap letters, due or not, and any other letter by none of them.
    async fn lock_followers(
        &mut self,
        heads: &[DueDeadLetter],
        each: usize,
    ) -> Result<Vec<Vec<DueDeadLetter>>, Self::Error>;

    /// Stores the ends of those letters that are still open, and releases the next one of each key.
    async fn store_outcomes(&mut self, ends: &[(i64, RetryOutcome)]) -> Result<(), Self::Error>;

    /// Writes letters and position, and leaves a new token.
    async fn commit(
        &mut self,
        ownership: &Ownership,
        letters: &[NewDeadLetter<'_>],
    ) -> Result<FencingToken, Self::Error>;

    async fn rollback(&mut self) -> Result<(), Self::Error>;
}

/// For effects that are elsewhere.
#[expect(async_fn_in_trait, reason = "see above")]
pub trait LookupStore: PartitionStore {
    /// Reads what is known of these records' events and versions, without a transaction. `None`: the partition is not as
    /// its owner left it.
    async fn look_up(
        &mut self,
        ownership: &Ownership,
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<InboxFacts>, Self::Error>;

    /// As [`PartitionStore::begin`], but it need not wait for the answer. So the transaction must have no effect outside the
    /// database, and only [`LookupStore::commit_and_look_up`] may commit it.
    async fn begin_deferred(&mut self, ownership: &Ownership) -> Result<bool, Self::Error> {
        self.begin(ownership).await
    }

    /// Commits, and then looks up `records` if there are any. `None`: the partition is not as its owner left it, and no
    /// transaction is open.
    async fn commit_and_look_up(
        &mut self,
        ownership: &Ownership,
        letters: &[NewDeadLetter<'_>],
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<(FencingToken, InboxFacts)>, Self::Error> {
        let token = self.commit(ownership, letters).await?;
        if records.is_empty() {
            return Ok(Some((token, InboxFacts::default())));
        }
        let facts = self
            .look_up(
                &Ownership {
                    token,
                    ..*ownership
                },
                records,
                gaps,
            )
            .await?;
        Ok(facts.map(|facts| (token, facts)))
    }
}
