//! The result of judging many rows: how many have each verdict, and the faults.

use std::collections::BTreeMap;

use super::{
    content::Part,
    event::{Digest, Event, Identity, PackedOption, TopicIndex},
    fault::Fault,
    record::Location,
};

/// Each row is counted in `rows`, and once more by its verdict unless it is missing.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowCounts {
    pub rows: u64,
    pub found: u64,
    pub waiting: u64,
    pub with_dead_letter: u64,
    /// Published, but Kafka has removed the record.
    pub expired: u64,
    pub undecided: Undecided,
    pub events_with_duplicates: u64,
    pub duplicate_records: u64,
    /// The lowest `row_order` among the events that must be published again.
    pub repair_from: Option<PackedOption>,
    /// What all those events share, including the ones that `Findings` does not keep.
    pub repairs_share: Option<SharedAddress>,
}

/// A part is `None` unless all events of a set have the same.
#[derive(Clone, Copy, Debug)]
pub struct SharedAddress {
    pub topic: Option<TopicIndex>,
    pub key: Option<Digest>,
}

/// Why a row with an event id is undecided.
#[derive(Clone, Copy, Debug)]
pub enum UndecidedCause {
    TopicUnreadable,
    BeforeSlot,
    SlotUnreadable,
    MaybeSkipped,
    TooYoungToExpire,
    Unexplained,
}

/// The undecided rows, each by the first of these causes that applies.
#[derive(Clone, Copy, Debug, Default)]
pub struct Undecided {
    pub without_id: u64,
    pub topic_unreadable: u64,
    pub before_slot: u64,
    pub slot_unreadable: u64,
    /// The slot was moved, or its publication has changed.
    pub maybe_skipped: u64,
    pub too_young_to_expire: u64,
    /// The topic does not show whether Kafka has removed the record.
    pub unexplained: u64,
}

impl Undecided {
    pub fn total(&self) -> u64 {
        self.without_id
            + self.topic_unreadable
            + self.before_slot
            + self.slot_unreadable
            + self.maybe_skipped
            + self.too_young_to_expire
            + self.unexplained
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Finding {
    pub fault: Fault,
    pub event: Identity,
    /// The record that shows the fault. A missing event has none.
    pub record: Option<Location>,
    pub detail: Detail,
}

#[derive(Clone, Copy, Debug)]
pub enum Detail {
    /// This is no fault: the event may only be lost.
    Undecided(UndecidedCause),
    Differs(Part),
    /// The event must be published again.
    Repair {
        is_newest_of_key: bool,
        row_order: PackedOption,
    },
    /// The fault shows only together with this second record.
    OtherRecord {
        partition: i32,
        offset: i64,
    },
}

/// Counts all faults, and keeps as many as will be shown.
pub struct Findings {
    counts: BTreeMap<Fault, u64>,
    kept: Vec<Finding>,
    /// `None`: all are kept.
    kept_of_each_kind: Option<u64>,
    room_for_undecided: usize,
}

impl Findings {
    pub fn new(kept_of_each_kind: Option<u64>) -> Findings {
        Findings {
            counts: BTreeMap::new(),
            kept: Vec::new(),
            kept_of_each_kind,
            room_for_undecided: 0,
        }
    }

    /// Also keeps so many undecided events.
    pub fn with_undecided(self, room_for_undecided: usize) -> Findings {
        Findings {
            room_for_undecided,
            ..self
        }
    }

    pub fn add_undecided(&mut self, event: &Event, cause: UndecidedCause) {
        if self.room_for_undecided > 0 {
            self.room_for_undecided -= 1;
            self.kept.push(Finding {
                fault: Fault::Lost,
                event: event.identity(),
                record: None,
                detail: Detail::Undecided(cause),
            });
        }
    }

    pub fn only_counted() -> Findings {
        Findings::new(Some(0))
    }

    pub fn add(&mut self, fault: Fault, event: &Event, record: Option<Location>, detail: Detail) {
        let count = self.counts.entry(fault).or_default();
        *count += 1;
        if self.kept_of_each_kind.is_none_or(|most| *count <= most) {
            self.kept.push(Finding {
                fault,
                event: event.identity(),
                record,
                detail,
            });
        }
    }

    /// Returns the count of each kind that has occurred.
    pub fn counts(&self) -> &BTreeMap<Fault, u64> {
        &self.counts
    }

    pub fn into_sorted_by_event(mut self) -> Vec<Finding> {
        self.kept.sort_unstable_by_key(|it| (it.event, it.fault));
        self.kept
    }
}
