//! What `recover` must read from the slot and the tables before it can choose a repair.

use super::{Case, range::Horizons};
use crate::{
    base::problem::Problem,
    postgres::slot::backfill::BackfillRequest,
    tools::slot::plan::{Cost, Decoding, Survey, changed_publication},
};

#[derive(Clone, Debug, Default)]
pub struct Evidence {
    pub horizons: Horizons,
    /// The backfill of each table.
    pub requests: Vec<BackfillRequest>,
    /// Has its default values if the slot is healthy or unusable, because it is not decoded then.
    pub slot: SlotEvidence,
    /// One cost for each table that may have lost rows of the gap by a DELETE, or that cannot be checked for it.
    pub deleted_rows: Vec<Cost>,
    /// The check for deleted rows could not cover all rows of a table that may be unpublished.
    pub has_uncounted_rows: bool,
    /// `--assume-rows-kept`: the operator says that no unpublished row was deleted.
    pub assumes_rows_kept: bool,
    /// The tables whose rows may share a value of `order_by`.
    pub tables_with_ties: Vec<String>,
    /// The tables in which `--since TIME` cannot select rows by their transactions, because an UPDATE or a rewrite has given
    /// old rows recent ones.
    pub tables_by_time_alone: Vec<String>,
    /// One warning for each sequence that may give out event ids again.
    pub reused_event_ids: Vec<Problem>,
    /// What other commands need too: dead letters, former tables, and rows from before the slot.
    pub survey: Survey,
}

/// What a temporary copy of the slot has shown. The counts cover the part that was decoded.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlotEvidence {
    pub decoding: Decoding,
    /// The events that a publisher would get from the slot.
    pub events: u64,
    /// The unpublished events among them that were not found in their tables.
    pub only_copies: u64,
    /// Further events that were not found in their tables. They came under the name of a partition, so a publisher would pass them.
    pub only_copies_of_partitions: u64,
    /// The slot has each requested row that may be unpublished.
    pub has_all_rows: bool,
    /// A lock or an open transaction has outlasted `--timeout`, so the comparison with the tables is incomplete. A longer one may give another result.
    pub has_timed_out: bool,
}

impl SlotEvidence {
    /// Returns whether the slot was decoded to the end of the WAL.
    pub fn is_decoded(self) -> bool {
        self.decoding == Decoding::Complete
    }
}

impl Evidence {
    /// Returns whether the slot has an only copy, or can get one at any moment. Logical messages have no row.
    pub(super) fn may_have_only_copy(&self, case: Case<'_>) -> bool {
        self.slot.only_copies > 0 || case.names.messages
    }

    /// Returns whether only the publication has changed, so that a publisher could go on as after a restart.
    pub(super) fn allows_resuming(&self, case: Case<'_>) -> bool {
        // A dead letter identifies its event by its number in the transaction, which another publication may change.
        let are_dead_letters_safe =
            self.survey.former_publication.is_none() || self.survey.letters.open == 0;
        are_dead_letters_safe
            && self.horizons.of_backfill.is_some()
            && case.facts.unfinished().next().is_none()
            && changed_publication::is_readable_if_accepted(case.facts, case.names)
    }
}
