//! What a plan needs besides the [`SlotFacts`](crate::postgres::slot::facts::SlotFacts). It takes further reads, so
//! a command fills only the parts that its plan uses.
//!
//! A *former table* is one that the slot was recorded to publish, and that the configuration no longer has. It is
//! *replaced* if a configured table has taken its name, and otherwise *left out*.

use crate::{
    dead_letters::operator::LetterOrder,
    postgres::{
        admin::slot_contents::SlotContents,
        outbox::{sent::backlog::Backlog, unpublished::before_slot::OldRows},
    },
};

#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The slot's waiting rows, by table. `None`: they were not counted, as the slot is in use or cannot be decoded.
    pub contents: Option<SlotContents>,
    /// The present name of the recorded publication, if the configuration names another one.
    pub former_publication: Option<String>,
    pub publication_has_former_table: bool,
    /// Whether the open dead letters have values of `order_by` that give their order.
    pub letters: LetterOrder,
    /// The tables whose backfill may begin before the slot, after clean-up has removed newer rows.
    pub old_rows: Vec<OldRows>,
    /// The replaced tables that have, or may have, unpublished rows of their own.
    pub replaced: Vec<ReplacedTable>,
    /// For `init --accept-publication`.
    pub trial: SlotTrial,
    /// For a new slot: the lost slots of its group that have published the same rows.
    pub lost_twins: Vec<String>,
    /// For a new slot: the tables whose unsent rows are requested.
    pub unsent: Vec<Backlog>,
}

/// How far a temporary copy of the slot could be decoded with the configured publication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Decoding {
    /// It was not tried, has failed or has timed out. The rest of the slot may hold anything.
    #[default]
    NoAnswer,
    /// It has reached the end of the WAL.
    Complete,
    /// It has reached a change from a time when no publication had that name. No publisher can pass that change.
    LacksPublication,
}

/// What a publisher would get from the slot once the publication is accepted.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlotTrial {
    pub decoding: Decoding,
    /// The events before decoding ended.
    pub events: u64,
    /// Further events that came under the name of a partition. A publisher passes them.
    pub events_of_partitions: u64,
}

#[derive(Clone, Debug)]
pub struct ReplacedTable {
    /// The name that it had, and that its successor has now.
    pub outbox: String,
    /// Its own name now, if it exists.
    pub former: Option<String>,
    pub stranded: StrandedRows,
}

/// The rows of a replaced table that are due for publishing, and that neither the slot nor its successor has.
#[derive(Clone, Debug)]
pub enum StrandedRows {
    Found {
        /// There are at least this many.
        rows: u64,
        /// The statement that copies them into the successor.
        copy: String,
        /// An unfinished backfill makes them due. Otherwise only their `xmin` does, which can mislead.
        has_backfill: bool,
    },
    /// The table exists, and could not be compared for this reason.
    Unchecked(String),
    /// The table no longer exists.
    Dropped,
}

/// A former table that was renamed, while no table has its recorded name.
#[derive(Clone, Debug)]
pub struct RenamedTable {
    pub outbox: String,
    pub new_name: String,
    /// The waiting events that were written under the new name. `None`: the slot cannot show all that is unpublished.
    pub events: Option<u64>,
}
