//! What the readers have returned for one event, and its summary for the verdict. No I/O.

use std::sync::Arc;

use super::{
    consumers::Inbox,
    reused_id::IdReuse,
    row::InTables,
    search::FoundRecord,
    slot::{SlotResult, SlotSearch},
};
use crate::{
    base::table_name::TableName,
    core::dead_letter::state::Status,
    dead_letters::of_event::DeadLetterOfEvent,
    tools::audit::{
        gather::address::{Address, printable},
        judge::{
            undone::{Failovers, Fate},
            verdict::{Absence, AfterFailover, Evidence, InDeadLetters, InSlot, InTable, Source},
        },
    },
};

/// A field keeps its default until its source is in `sources_read`.
#[derive(Default)]
pub struct EventFacts {
    /// The forms that the id may have. Without a row, the first is the typed one.
    pub spellings: Vec<String>,
    pub tables: InTables,
    /// `None` if the server was never promoted, or if no record can be read.
    pub failovers: Option<Arc<Failovers>>,
    pub sources_read: Vec<Source>,
    pub dead_letter: Option<DeadLetterOfEvent>,
    pub other_shard: Option<OtherShard>,
    pub slot: SlotResult,
    pub record: Option<FoundRecord>,
    /// The partition that the row's record would get today.
    pub expected_partition: Option<i32>,
    pub absence: Option<Absence>,
    /// The row's key may have later rows, which a repair must publish too.
    pub may_have_later_rows: bool,
    /// The first consumer that has the event.
    pub consumer: Option<Inbox>,
    pub broker_failure: Option<BrokerFailure>,
    /// It is no part of the verdict, and is read after that.
    pub id_reuse: IdReuse,
}

pub struct OtherShard {
    pub slot: String,
    pub dead_letter: DeadLetterOfEvent,
}

pub struct BrokerFailure {
    pub during: Source,
    pub error: String,
}

#[derive(Clone, Default)]
pub struct EventNames {
    pub event_id: String,
    pub outbox: Option<String>,
    pub topic: Option<String>,
    pub key: Option<String>,
}

impl EventNames {
    pub fn of(table: &TableName, address: &Address<'_>) -> EventNames {
        EventNames {
            event_id: String::from_utf8_lossy(address.id.unwrap_or_default()).into_owned(),
            outbox: Some(table.to_string()),
            topic: address.topic.map(str::to_owned),
            key: address.key.map(printable),
        }
    }
}

#[derive(Clone, Copy)]
pub struct PartitionOffset {
    pub partition: i32,
    pub offset: i64,
}

impl EventFacts {
    pub fn new(typed_spellings: Vec<String>, tables: InTables) -> EventFacts {
        let spellings = match &tables.row {
            Some(row) => vec![row.id_in_table.clone(), row.names.event_id.clone()],
            None => typed_spellings,
        };
        EventFacts {
            spellings,
            tables,
            ..EventFacts::default()
        }
    }

    pub fn evidence(&self) -> Evidence {
        let has_read = |source| self.sources_read.contains(&source);
        let status = |dead_letter: Option<&DeadLetterOfEvent>| match dead_letter {
            None => InDeadLetters::Absent,
            Some(it) if it.status == Status::Resolved => InDeadLetters::Resolved,
            Some(_) => InDeadLetters::OpenOrIgnored,
        };
        let slot = match self.slot.event {
            SlotSearch::NotWaiting => self.slot.health.of_passed_rows(),
            SlotSearch::Failed(_) => InSlot::Unreadable,
            SlotSearch::InBackfill | SlotSearch::Found { .. } | SlotSearch::NotReached => {
                InSlot::Waiting
            }
        };
        let of_other_shard = status(self.other_shard.as_ref().map(|it| &it.dead_letter));
        Evidence {
            table: match &self.tables.row {
                Some(row) if row.facts.is_before_slot => InTable::BeforeSlot,
                Some(_) => InTable::Row,
                None if self.tables.delayed.is_some() => InTable::Delayed,
                None => InTable::NoRow,
            },
            shares_id: self.tables.row.as_ref().is_some_and(|row| row.shares_id),
            has_record: self.record.is_some(),
            failover: match self.record.as_ref().map(|record| record.fate) {
                Some(Fate::Undone(_)) => AfterFailover::Undone,
                _ if self.failovers.as_ref().is_some_and(|it| it.has_gone_back()) => {
                    AfterFailover::MayBeUndone
                }
                _ => AfterFailover::Unaffected,
            },
            dead_letter: has_read(Source::DeadLetters).then(|| status(self.dead_letter.as_ref())),
            has_read_likely_records: has_read(Source::LikelyRecords),
            slot: has_read(Source::Slot).then_some(slot),
            absence: self.absence,
            is_consumed: has_read(Source::Consumers).then_some(self.consumer.is_some()),
            dead_letter_of_other_shard: has_read(Source::OtherShards).then_some(of_other_shard),
        }
    }

    pub fn dead_letter_of_any_shard(&self) -> Option<&DeadLetterOfEvent> {
        let of_other_shard = self.other_shard.as_ref().map(|it| &it.dead_letter);
        self.dead_letter.as_ref().or(of_other_shard)
    }

    /// Returns the event's names. Those with which it has arrived come before those that the database expects.
    pub fn names(&self) -> EventNames {
        let mut names = self.names_in_database();
        if let Some(record) = &self.record {
            names.event_id.clone_from(&record.event_id);
            names.topic = Some(record.topic.clone());
            names.key = names.key.or(record.key.clone());
        }
        if let Some(inbox) = &self.consumer
            && let Some(stored) = &inbox.stored
        {
            // The stored name begins with the id, and may go on with its scope.
            let is_start = |id: &&String| stored.name.starts_with(*id);
            let ids = self.spellings.iter().filter(is_start);
            let id = ids.max_by_key(|id| id.len()).unwrap_or(&stored.name);
            names.event_id.clone_from(id);
            if !inbox.is_queue {
                names.topic = Some(inbox.topic_or_queue.clone());
            }
        }
        names
    }

    fn names_in_database(&self) -> EventNames {
        let row = self.tables.row.as_ref();
        if let Some(dead_letter) = self.dead_letter_of_any_shard().filter(|_| row.is_none()) {
            EventNames {
                event_id: dead_letter.event_id.clone(),
                outbox: Some(dead_letter.outbox.clone()),
                topic: Some(dead_letter.topic.clone()).filter(|topic| !topic.is_empty()),
                key: dead_letter.key.as_deref().map(printable),
            }
        } else if let SlotSearch::Found { names, .. } = &self.slot.event {
            names.clone()
        } else if let Some(row) = row {
            row.names.clone()
        } else {
            let delayed = self.tables.delayed.as_ref();
            let event_id = delayed.map_or(&self.spellings[0], |row| &row.event.event_id);
            EventNames {
                event_id: event_id.clone(),
                outbox: delayed.map(|row| row.config.outbox.to_string()),
                ..EventNames::default()
            }
        }
    }

    /// Returns where the record was found, or where a consumer has read it.
    pub fn location(&self) -> Option<PartitionOffset> {
        let found = self.record.as_ref().map(|record| record.location);
        found.or_else(|| self.consumer.as_ref()?.location())
    }
}
