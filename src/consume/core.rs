//! What decides about a record of the topic. No socket, no task, no SQL, no clock and no random numbers: the
//! database is a [`PartitionStore`], and `tests/sim/consume` has one whose processes, connections and backups fail at any
//! statement.
//!
//! One process at a time owns a partition. Its lane ([`sql::SqlApplier`], [`http::HttpApplier`]) keeps the records that were read and are not
//! settled, and goes on one step at a time, each of which is at most one transaction. A record is settled by its effect, by a
//! dead letter, or by an effect or letter that its event has already. All three are in the database before the position
//! passes the record.
//!
//! What keeps this true whatever crashes, and who sees to it:
//!
//! | rule | where |
//! |---|---|
//! | reading starts at the position in the database, not at the group's offset in Kafka | [`PartitionStore::take_over`] |
//! | a transaction locks the partition's row, needs the token that the owner's last one left there, and leaves another one | [`PartitionStore::begin`], [`PartitionStore::commit`] |
//! | an owner with nothing to do needs it, too, from time to time: a database put back to a backup has forgotten letters | [`PartitionStore::has_due_letter`] |
//! | ids and keys count within their scope | [`identity`] |
//! | an event whose id is in the inbox is a duplicate, also the second of two in a batch | [`PartitionStore::claim`] |
//! | claims, effects, letters and position are committed together | [`PartitionStore::commit`] |
//! | what the inbox has forgotten is read after the claim; an older event, or a repeat of unknown age, is not applied | [`InboxFacts::decide`] |
//! | an event is remembered until the time at which it claims to occur, should that be later | `FORGET` in `cleanup.rs` |
//! | later events of an aggregate with an open letter become letters | [`InboxFacts::decide`] |
//! | an event or a letter with a lower version than its key's last applied one is passed over | [`VersionGuard`] |
//! | with `version_gaps = "hold"`, an event that is ahead waits until its predecessor's transaction makes it due | [`VersionGuard`] |
//! | a letter claims its event's id | [`PartitionStore::commit`] |
//! | only the first open letter of a key is run, locked and with its status read again | [`PartitionStore::lock_due_letters`] |
//! | the next ones join it only up to the first that waits for its time or an operator | [`PartitionStore::lock_followers`] |
//! | a passing failure makes a letter only if others got an answer meanwhile, or after a long time | [`Health`](blame::Health) |

mod batch;
mod blame;
pub mod decision;
pub mod http;
pub(crate) mod identity;
mod record;
mod scheduler;
pub mod sql;
pub mod start;
mod store;
mod versions;
mod window;

pub use self::{
    batch::{ApplySettings, BatchSummary},
    decision::{DeadLetterCause, InboxFacts, NewDeadLetter},
    identity::Aggregate,
    record::ConsumerRecord,
    store::{
        CallResult, DueDeadLetter, FencingToken, IdOrder, LookupStore, Ownership, PartitionStore,
        RetryOutcome,
    },
    versions::{GapRange, VersionGaps, VersionGuard},
    window::ReadWindow,
};
