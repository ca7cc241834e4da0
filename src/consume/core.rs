//! The consumer's decisions: which record is applied when, and what becomes of one that fails.
//!
//! This module has no socket, task, SQL or clock. It reaches the database through [`PartitionStore`],
//! so `tests/sim/consume` can run it against a model that fails at any statement.
//!
//! One worker at a time owns a partition. Its [`Applier`] keeps the records that were read, and
//! settles them in steps of at most one transaction. A record is *settled* by its effect, by a dead letter, or by
//! being skipped. It is skipped if its event already has one of the two, or is *stale*: a higher version was
//! applied. A publisher's receipts and its copies of dead letters are no events, and are skipped too.
//!
//! # Invariants
//!
//! | rule | where |
//! |---|---|
//! | Reading starts at the position in the database, not at the group's offset | [`PartitionStore::take_over`] |
//! | A transaction needs the fencing token that the owner's last one stored | [`PartitionStore::begin`] |
//! | An idle owner verifies its token too, because a restore can remove dead letters | [`PartitionStore::has_due_letter`] |
//! | Ids and keys are compared within their scope | `identity.rs` |
//! | An event whose id is in the inbox, or earlier in its batch, is a duplicate | [`PartitionStore::claim`] |
//! | Ids, effects, dead letters and position commit together. A dead letter claims its id too | [`PartitionStore::commit`] |
//! | The inbox forgets ids after `consumer.keep`. An event that it may have forgotten waits for an operator. That bound is read after the claim | [`InboxFacts::decide`] |
//! | After a rewind, such an event is applied if it is below the former position. The inbox forgets nothing until all partitions are back there | [`Rewound`] |
//! | An event with a future time stays in the inbox until then | `sql/queries/consumer/cleanup/inbox.sql` |
//! | An open dead letter holds the later events of its aggregate | [`InboxFacts::decide`] |
//! | An event with a lower version than the last applied one is skipped | [`VersionGuard`] |
//! | One from the stream is not skipped for the version of an earlier tombstone | `tombstone.rs` |
//! | In a table with versions, a failed event holds no key, and a higher version resolves its dead letter | [`NewDeadLetter::holds_key`] |
//! | Handler `table` compares ids and versions with its rows, instead of the inbox | `table.rs` |
//! | With `version_gaps = "hold"`, an event waits for the version before its own | [`VersionGuard`] |
//! | Only the first open dead letter of a key is retried, under a row lock | [`PartitionStore::lock_due_letters`] |
//! | The next ones join it, up to one that waits for its time or an operator | [`PartitionStore::lock_followers`] |
//! | Over HTTP, the transaction that resolves one locks the next | [`LookupStore::resolve_and_lock_successors`] |
//! | A transient failure makes a dead letter only if other events succeed or fail permanently, or after `retry_limit` | `blame.rs` |
//!
//! # Why it returns no commands
//!
//! Its decisions depend on what a transaction has just read, so an applier awaits the store. Only HTTP
//! requests are returned, for the caller to send.

mod applier;
mod batch;
mod blame;
pub mod decision;
pub mod effect;
pub mod http;
pub(crate) mod identity;
pub mod key;
mod record;
pub mod request_window;
mod rewind;
mod scheduler;
pub mod sql;
pub mod start;
mod store;
pub mod table;
pub mod tombstone;
pub mod trace;
mod versions;
mod window;

pub use self::{
    applier::{Applier, ApplySettings},
    batch::BatchSummary,
    blame::TopicResults,
    decision::{DeadLetterCause, InboxFacts, NewDeadLetter},
    identity::Aggregate,
    record::{ConsumerRecord, RepeatGuard, TypeRole},
    rewind::Rewound,
    store::{
        CallResult, DueDeadLetter, EventTimes, FencingToken, FunctionStore, IdOrder, LookupStore,
        Ownership, PartitionStore, RetryOutcome, SkippedInCall,
    },
    versions::{GapRange, VersionGaps, VersionGuard},
    window::ReadWindow,
};
