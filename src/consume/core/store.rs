//! What the consumer's decisions need of the database. PostgreSQL and the simulator implement it.
//!
//! Each partition has a row with its position and a fencing token. Every take-over and every commit
//! stores a new token. A worker whose token is no longer there is *fenced*: another process has the
//! partition, a commit succeeded unnoticed, or the database was restored.
//!
//! Any method may find the connection lost. One that returns no data may be sent together with the
//! next, which then reports its error.
//!
//! A consumer can guard the versions of each aggregate. An event below the applied version is then *stale*,
//! and is skipped. With `version_gaps = "hold"` it is *late* instead, and waits for an operator.
//! That setting also makes an event that is ahead wait for the missing version, as a *gap letter*.

use std::{collections::HashMap, time::Duration};

use tracing::warn;

use super::{
    decision::{InboxFacts, NewDeadLetter, WaitReason},
    identity::Aggregate,
    record::{ConsumerRecord, TypeRole},
    tombstone::Tombstone,
    versions::{VersionGaps, VersionGuard, VersionVerdict},
};
use crate::{
    base::command_line::dead_letters_of,
    core::dead_letter::{messages::Fault, privacy::public, rule, state::Change},
};

/// Identifies a partition's last take-over or commit. It is random, so that a restored database never
/// reaches the same token again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FencingToken(pub i64);

/// A partition's row as its owner last committed it.
#[derive(Clone, Copy, Debug)]
pub struct Ownership {
    pub partition: i32,
    pub token: FencingToken,
    /// The first offset that is not settled.
    pub position: i64,
    /// How often `--accept-gap` had skipped lost records of the partition when it was taken over. The store
    /// ignores this owner's report of lost records if the count has changed since.
    pub gaps_accepted: i32,
}

impl Ownership {
    pub fn at(self, position: i64) -> Ownership {
        Ownership { position, ..self }
    }

    /// Moves the position past offsets without records, such as Kafka's transaction markers.
    /// Returns `false` if fenced.
    pub async fn advance_to<S: PartitionStore>(
        &mut self,
        store: &mut S,
        to: i64,
    ) -> Result<bool, S::Error> {
        if !store.begin(self).await? {
            return Ok(false);
        }
        let advanced = self.at(to);
        // The commit has no new dead letter.
        let token = store.commit(&advanced, &[]).await?;
        *self = Ownership { token, ..advanced };
        Ok(true)
    }
}

/// The result of a call of the handler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult {
    Applied,
    /// The same call may succeed later.
    Transient(Fault),
    /// The same call would fail again.
    Permanent(Fault),
}

impl CallResult {
    pub fn is_transient(&self) -> bool {
        matches!(self, CallResult::Transient(_))
    }

    pub fn error_code(&self) -> Option<&str> {
        Some(&self.fault()?.code)
    }

    pub fn fault(&self) -> Option<&Fault> {
        match self {
            CallResult::Applied => None,
            CallResult::Transient(fault) | CallResult::Permanent(fault) => Some(fault),
        }
    }
}

/// What the events of one call took within the function, without the round trip and the deferred constraints.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventTimes {
    count: u32,
    total: Duration,
    slowest: Duration,
}

impl EventTimes {
    /// Returns the times of `count` events that one statement has written together.
    pub fn even(count: usize, total: Duration) -> Self {
        let count = count as u32;
        let slowest = total.checked_div(count).unwrap_or_default();
        EventTimes {
            count,
            total,
            slowest,
        }
    }

    pub fn record(&mut self, took: Duration) {
        self.count += 1;
        self.total += took;
        self.slowest = self.slowest.max(took);
    }

    /// Returns the mean without the slowest event, which may have waited for a lock on behalf of all.
    /// `None`: there is no other event.
    pub(super) fn usual(&self) -> Option<Duration> {
        (self.total - self.slowest).checked_div(self.count.saturating_sub(1))
    }

    pub(super) fn slowest(&self) -> Duration {
        self.slowest
    }
}

/// The records of a successful call that have changed nothing, by their indexes in ascending order. Only handler `table` has any.
#[derive(Debug, Default)]
pub struct SkippedInCall {
    pub duplicates: Vec<usize>,
    pub stale: Vec<usize>,
    /// Each with the version of the tombstone that hides it. They become dead letters.
    pub hidden: Vec<(usize, i64)>,
}

/// Which of the due dead letters are taken first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdOrder {
    OldestFirst,
    NewestFirst,
}

/// A dead letter that is locked for a retry.
#[derive(Clone, Debug)]
pub struct DueDeadLetter {
    pub id: i64,
    /// Its failed retries so far.
    pub attempts: u32,
    pub record: ConsumerRecord,
    /// It is a gap letter: it has waited for an earlier version of its aggregate.
    pub is_gap: bool,
    /// An operator has replayed it although its version is out of order.
    pub is_accepted: bool,
}

impl DueDeadLetter {
    /// Whether `record`, which is read but not settled, must be applied before this gap letter.
    ///
    /// Several events can have one version. The first event of version 2 makes a gap letter of version 3
    /// due. If that ran at once, the remaining events of version 2 would be late.
    pub fn yields_to(&self, record: &ConsumerRecord) -> bool {
        let own = &self.record;
        // A record without a version compares as lower, so it goes first too.
        self.is_gap
            && record.key == own.key
            && record.scope == own.scope
            && record.version < own.version
    }

    /// Returns the outcome of a dead letter that is invalid, or whose version forbids a call.
    /// Returns `None` if the handler must be called.
    pub(super) fn outcome_without_call(&self, versions: &VersionGuard) -> Option<RetryOutcome> {
        // An invalid or late dead letter would fail an automatic retry in the same way.
        let no_retry = None;
        if self.record.role == TypeRole::Unlisted {
            return Some(RetryOutcome::Unlisted);
        }
        if let Some(fault) = self.record.fault_before_call() {
            return Some(RetryOutcome::Failed(fault.clone(), no_retry));
        }
        // `fault()` builds the error to store. Both reasons below have one, so neither `?` returns.
        match versions.judge_letter(self) {
            VersionVerdict::Apply => None,
            VersionVerdict::Stale => Some(RetryOutcome::Stale),
            VersionVerdict::Hidden(deleted) => Some(RetryOutcome::Hidden(deleted)),
            VersionVerdict::Late(applied) => Some(RetryOutcome::Failed(
                WaitReason::Late(applied).fault()?,
                no_retry,
            )),
            VersionVerdict::Gap(missing) => Some(RetryOutcome::Waits {
                fault: WaitReason::Version(missing).fault()?,
                version: self.record.version.unwrap_or(missing),
                is_due: versions.has_no_gap(&self.record),
            }),
        }
    }
}

/// The outcome of a dead letter's retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryOutcome {
    Resolved,
    /// It is resolved without a call, because a higher version was applied.
    Stale,
    /// It is resolved without a call, because `consumer.types` does not list its type.
    Unlisted,
    /// A tombstone of this version hides it, so it is `dead`.
    Hidden(i64),
    /// It has failed, and is retried after this delay. Without a delay it is `dead`, and waits for an operator.
    Failed(Fault, Option<Duration>),
    /// It is a gap letter from now on, which costs no attempt.
    Waits {
        fault: Fault,
        /// Orders it among its aggregate's gap letters.
        version: i64,
        /// No version is missing any more, so it runs as soon as the dead letters before it have run.
        is_due: bool,
    },
}

impl RetryOutcome {
    /// Returns the transition of the dead letter's status. `Change::Fail` leads to `pending`, and a
    /// failure without a further retry leads to `dead`.
    pub fn change(&self) -> Change {
        match self {
            RetryOutcome::Resolved | RetryOutcome::Stale | RetryOutcome::Unlisted => {
                Change::Resolve
            }
            RetryOutcome::Hidden(_) => rule::after_failure(None),
            RetryOutcome::Failed(_, pause) => rule::after_failure(*pause),
            RetryOutcome::Waits { .. } => Change::Fail,
        }
    }

    /// Logs a failure. Call it after the commit, so that the log agrees with the table.
    pub(super) fn log(&self, consumer: &str, id: i64) {
        if let RetryOutcome::Failed(fault, pause) = self {
            let code = &fault.code;
            // The full text may quote the event. `public` returns a summary that does not.
            let text = public(fault);
            let dead = pause.is_none();
            let show = dead_letters_of(Some(consumer)).words("show").value(id);
            warn!(code, dead, "dead letter {id} failed: {text}; see `{show}`");
        }
    }
}

#[expect(
    async_fn_in_trait,
    reason = "whether the future can change threads is up to the store"
)]
pub trait PartitionStore {
    /// Ends the transaction. If it came from a commit, that commit may have succeeded.
    type Error;

    /// Waits for the last owner's transaction, and stores a new token. It also gives the open dead
    /// letters the event ids that the current configuration reads from them.
    async fn take_over(&mut self, partition: i32) -> Result<Ownership, Self::Error>;

    /// Begins a transaction that locks the partition's row. `false`: fenced, and rolled back.
    async fn begin(&mut self, ownership: &Ownership) -> Result<bool, Self::Error>;

    /// Whether a dead letter other than `except` is due. It needs no transaction. `None`: fenced.
    async fn has_due_letter(
        &mut self,
        ownership: &Ownership,
        except: &[i64],
    ) -> Result<Option<bool>, Self::Error>;

    /// Inserts the records' event ids into the inbox, and then reads the facts about them: duplicates, held keys,
    /// and how far the inbox was cleaned up. It leaves `InboxFacts::versions` empty.
    async fn claim(&mut self, records: &[&ConsumerRecord]) -> Result<InboxFacts, Self::Error>;

    /// Does `begin` and `claim`, which may share a round trip. `None`: fenced, and rolled back.
    async fn begin_and_claim(
        &mut self,
        ownership: &Ownership,
        records: &[&ConsumerRecord],
    ) -> Result<Option<InboxFacts>, Self::Error> {
        if !self.begin(ownership).await? {
            return Ok(None);
        }
        self.claim(records).await.map(Some)
    }

    /// `false`: the partition's last transaction has committed, and has neither found a due dead letter nor made one due.
    /// One may have become due since then, which the next transaction finds.
    fn may_have_left_due(&self, _partition: i32) -> bool {
        true
    }

    /// Takes back claims of this transaction.
    async fn unclaim(&mut self, records: &[&ConsumerRecord]) -> Result<(), Self::Error>;

    /// Reads the highest applied versions of these distinct aggregates, and omits those that have none. In a
    /// transaction it locks them, because after partitions were added, two workers may have events of one key.
    async fn read_versions(
        &mut self,
        of: &[Aggregate],
    ) -> Result<Vec<(Aggregate, i64)>, Self::Error>;

    /// Stores that these versions are applied. A stored version never goes down.
    async fn raise_versions(
        &mut self,
        versions: &HashMap<Aggregate, i64>,
    ) -> Result<(), Self::Error>;

    /// Stores the last tombstones of aggregates whose versions this transaction has raised.
    async fn keep_tombstones(
        &mut self,
        tombstones: &HashMap<Aggregate, Tombstone>,
    ) -> Result<(), Self::Error>;

    /// Reads the versions as `read_versions` does, and the last tombstones. With [`VersionGaps::Hold`] it also reads the lowest and
    /// the highest version among each aggregate's open gap letters.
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

    /// Locks up to `most` due dead letters other than `except`, and makes them `replaying`. Each is the
    /// first open one of its key. Gap letters come after all others of their key, by version.
    async fn lock_due_letters(
        &mut self,
        except: &[i64],
        most: usize,
        order: IdOrder,
    ) -> Result<Vec<DueDeadLetter>, Self::Error>;

    /// Locks for each of `heads` up to `each` open dead letters that come next in its key. They end
    /// before the first that waits for its time or an operator, or is of another partition. Gap letters
    /// follow only a gap letter, whether they are due or not. Returns one list for each head, in their order.
    async fn lock_followers(
        &mut self,
        heads: &[DueDeadLetter],
        each: usize,
    ) -> Result<Vec<Vec<DueDeadLetter>>, Self::Error>;

    /// Stores the outcomes, by id, of dead letters that are still open. If that closes a key's first one, the held
    /// one behind it becomes due.
    async fn store_outcomes(&mut self, outcomes: &[(i64, RetryOutcome)])
    -> Result<(), Self::Error>;

    /// Stores the new dead letters, the position and a new token, and commits.
    async fn commit(
        &mut self,
        ownership: &Ownership,
        letters: &[NewDeadLetter<'_>],
    ) -> Result<FencingToken, Self::Error>;

    async fn rollback(&mut self) -> Result<(), Self::Error>;
}

/// The store of the handlers `sql` and `table`, whose effects are part of the transaction.
#[expect(async_fn_in_trait, reason = "see above")]
pub trait FunctionStore: PartitionStore {
    /// Calls the function for these records, in order. If one fails, none has an effect.
    async fn call(&mut self, records: &[&ConsumerRecord]) -> Result<CallResult, Self::Error>;

    /// Does the same more cheaply, as the transaction's only call. After a failure it can only be rolled back.
    async fn call_or_abort(
        &mut self,
        records: &[&ConsumerRecord],
    ) -> Result<CallResult, Self::Error> {
        self.call(records).await
    }

    /// Returns the times of the last call's events, if that has succeeded.
    fn event_times(&self) -> EventTimes;

    /// Returns the records that the last call has skipped, if that has succeeded.
    fn skipped(&self) -> &SkippedInCall {
        static NONE: SkippedInCall = SkippedInCall {
            duplicates: Vec::new(),
            stale: Vec::new(),
            hidden: Vec::new(),
        };
        &NONE
    }

    /// Whether a batch that has failed for good is halved to find the event. That pays where a call for many events costs
    /// little more than one for a single event.
    fn halves_batches(&self) -> bool {
        false
    }

    /// Whether this session may have compiled the function before an operator's repair. The next step then gets
    /// another one.
    fn needs_new_session(&self) -> bool {
        false
    }
}

/// The store of handler `http`, whose effects happen between two transactions.
#[expect(async_fn_in_trait, reason = "see above")]
pub trait LookupStore: PartitionStore {
    /// Reads the facts about these records, with their versions, without a claim or a transaction. `None`: fenced.
    async fn look_up(
        &mut self,
        ownership: &Ownership,
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Option<InboxFacts>, Self::Error>;

    /// Resolves these dead letters as `store_outcomes` does. If the next open one of an aggregate is held, and has the
    /// same partition and scope, this locks it, makes it `replaying`, and returns it with its predecessor's id.
    async fn resolve_and_lock_successors(
        &mut self,
        ids: &[i64],
    ) -> Result<Vec<(i64, DueDeadLetter)>, Self::Error>;

    /// Begins a transaction without waiting for the token's comparison. So it must have no effect outside
    /// the database, and only [`LookupStore::commit_and_look_up`] may commit it.
    /// `false`: fenced. After `true`, the commit may still find that.
    async fn begin_deferred(&mut self, ownership: &Ownership) -> Result<bool, Self::Error> {
        self.begin(ownership).await
    }

    /// Commits, and looks up `records` in the same round trip. `None`: fenced, with no open transaction.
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
