//! Turns the evidence about one event into its verdict, for `audit` and `find` alike.

use serde::Serialize;

/// What is known about one event. A field is `None` until its [`Source`] has been read.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    pub table: InTable,
    /// The table has other events with the same id.
    pub shares_id: bool,
    /// A record of the event was found, by any search.
    pub has_record: bool,
    pub failover: AfterFailover,
    pub dead_letter: Option<InDeadLetters>,
    pub has_read_likely_records: bool,
    pub slot: Option<InSlot>,
    pub absence: Option<Absence>,
    pub is_consumed: Option<bool>,
    pub dead_letter_of_other_shard: Option<InDeadLetters>,
}

/// Evidence that a verdict can ask for. That on an event with a row asks in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    DeadLetters,
    /// The records around the event's time, which are cheap to read.
    LikelyRecords,
    Slot,
    WholeTopic,
    Consumers,
    /// The dead letters from before the number of shards changed.
    OtherShards,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InTable {
    NoRow,
    /// The row is in the table of delayed events.
    Delayed,
    /// The row may be older than the slot, which then never had it.
    BeforeSlot,
    Row,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterFailover {
    /// The server was never promoted, or undone records are left out.
    Unaffected,
    /// The server was promoted, and only the event's record can show whether that has undone it.
    MayBeUndone,
    /// The record that was found is of a transaction that the server has lost.
    Undone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InDeadLetters {
    Absent,
    OpenOrIgnored,
    Resolved,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InSlot {
    /// The slot or a backfill still has the event.
    Waiting,
    Confirmed,
    /// The event does not wait, but the slot was moved or its publication has changed.
    MaybeSkipped,
    Unreadable,
}

/// Why no record of the event was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// Kafka cannot have removed the record.
    NeverArrived,
    /// Retention has removed the part of the partition where the record belongs.
    Expired,
    /// That part is gone, but the row is too young for retention. An operator may have deleted records.
    TooYoungToExpire,
    /// Compaction would have removed the record for a later event of its key.
    Compacted,
    /// An older event of the key was published again, and compaction has kept only that.
    Displaced,
    /// The topic does not show whether Kafka has removed the record.
    Unexplained,
    SearchUnfinished,
    /// A search of all topics has read only their newest records, as it was meant to.
    NotAmongNewest,
    TopicUnreadable,
    QueueNotSearchable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Delayed,
    Published(Proof),
    /// This event was published, which says nothing about the others with its id.
    OnePublished(Proof),
    DeadLetter,
    Waiting,
    Missing,
    Undone,
    Displaced,
    Undecided(Doubt),
    NotFound,
}

/// The first gap in the evidence about a row without a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    SlotUnreadable,
    BeforeSlot,
    MaybeSkipped,
    Topic(Absence),
}

/// What a verdict rests on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    Record,
    Slot,
    DeadLetter,
    Consumer,
}

/// Returns the event's verdict, or the source to read before asking again. The first case that fits decides:
///
/// | evidence | verdict |
/// |---|---|
/// | The row is delayed | `Delayed` |
/// | A record that a failover has undone | `Undone` |
/// | A record | `Published` |
/// | An open or ignored dead letter | `DeadLetter` |
/// | No row, but a resolved dead letter, or a consumer has the event | `Published` |
/// | The event waits, and has no resolved dead letter | `Waiting` |
/// | A consumer or a resolved dead letter has it, and the topic needs no repair | `Published` |
/// | Another shard has an open or ignored dead letter | `DeadLetter` |
/// | No row | `NotFound` |
/// | The slot is unreadable or younger than the row, and has no resolved dead letter | `Undecided` |
/// | The record never arrived, or was displaced, so the topic needs a repair | `Missing`, `Displaced` |
/// | The slot has confirmed the row, and no record can be expected any more | `Published` |
/// | Anything else | `Undecided` |
pub fn verdict(evidence: &Evidence) -> Result<Verdict, Source> {
    let published = if evidence.shares_id {
        Verdict::OnePublished
    } else {
        Verdict::Published
    };
    if evidence.table == InTable::Delayed {
        return Ok(Verdict::Delayed);
    }
    if evidence.failover == AfterFailover::Undone {
        return Ok(Verdict::Undone);
    }
    if evidence.has_record {
        return Ok(published(Proof::Record));
    }
    let is_resolved = match evidence.dead_letter.ok_or(Source::DeadLetters)? {
        InDeadLetters::OpenOrIgnored => return Ok(Verdict::DeadLetter),
        InDeadLetters::Resolved => true,
        InDeadLetters::Absent => false,
    };
    // Only a row or a dead letter says where the record is likely to be.
    let has_row = evidence.table != InTable::NoRow;
    if (has_row || is_resolved) && !evidence.has_read_likely_records {
        return Err(Source::LikelyRecords);
    }
    let is_consumed = evidence.is_consumed.ok_or(Source::Consumers);
    if !has_row && is_resolved {
        return Ok(published(Proof::DeadLetter));
    }
    if !has_row && is_consumed? {
        // A consumer applies an undone event like any other.
        if evidence.failover == AfterFailover::MayBeUndone {
            evidence.absence.ok_or(Source::WholeTopic)?;
        }
        return Ok(published(Proof::Consumer));
    }
    let slot = evidence.slot.ok_or(Source::Slot)?;
    if slot == InSlot::Waiting && !is_resolved {
        return Ok(Verdict::Waiting);
    }
    let absence = evidence.absence.ok_or(Source::WholeTopic)?;
    let needs_repair = matches!(absence, Absence::NeverArrived | Absence::Displaced);
    if !needs_repair && is_consumed? {
        return Ok(published(Proof::Consumer));
    }
    let in_any_shard = if is_resolved {
        evidence.dead_letter
    } else {
        evidence.dead_letter_of_other_shard
    };
    match in_any_shard.ok_or(Source::OtherShards)? {
        InDeadLetters::Resolved if !needs_repair => return Ok(published(Proof::DeadLetter)),
        InDeadLetters::OpenOrIgnored => return Ok(Verdict::DeadLetter),
        InDeadLetters::Resolved | InDeadLetters::Absent => {}
    }
    let doubt = match absence {
        _ if !has_row => return Ok(Verdict::NotFound),
        _ if !is_resolved && slot == InSlot::Unreadable => Doubt::SlotUnreadable,
        _ if !is_resolved && evidence.table == InTable::BeforeSlot => Doubt::BeforeSlot,
        Absence::NeverArrived => return Ok(Verdict::Missing),
        Absence::Displaced => return Ok(Verdict::Displaced),
        _ if slot == InSlot::MaybeSkipped => Doubt::MaybeSkipped,
        Absence::Expired | Absence::Compacted | Absence::QueueNotSearchable => {
            return Ok(published(Proof::Slot));
        }
        _ => Doubt::Topic(absence),
    };
    Ok(Verdict::Undecided(doubt))
}

#[cfg(test)]
mod tests {
    use super::{Absence::*, InDeadLetters::*, InSlot::*, InTable::*, Verdict as V, *};

    #[test]
    fn an_event_is_missing_only_if_slot_and_topic_prove_it() {
        let by_slot = V::Published(Proof::Slot);
        let no_slot = V::Undecided(Doubt::SlotUnreadable);
        let too_old = V::Undecided(Doubt::BeforeSlot);
        let no_topic = V::Undecided(Doubt::Topic(TopicUnreadable));
        let skipped = V::Undecided(Doubt::MaybeSkipped);
        for (table, dead_letter, slot, absence, expected) in [
            (Row, Absent, Confirmed, NeverArrived, V::Missing),
            (Row, Absent, MaybeSkipped, NeverArrived, V::Missing),
            (Row, Resolved, Waiting, NeverArrived, V::Missing),
            (Row, Absent, Waiting, NeverArrived, V::Waiting),
            (Row, OpenOrIgnored, Confirmed, NeverArrived, V::DeadLetter),
            (Row, Absent, Unreadable, NeverArrived, no_slot),
            (BeforeSlot, Absent, Confirmed, NeverArrived, too_old),
            (Row, Absent, Confirmed, TopicUnreadable, no_topic),
            (Row, Absent, Confirmed, Expired, by_slot),
            (Row, Absent, MaybeSkipped, Expired, skipped),
            (NoRow, Absent, Confirmed, Unexplained, V::NotFound),
        ] {
            let evidence = Evidence {
                table,
                shares_id: false,
                has_record: false,
                failover: AfterFailover::Unaffected,
                dead_letter: Some(dead_letter),
                has_read_likely_records: true,
                slot: Some(slot),
                absence: Some(absence),
                is_consumed: Some(false),
                dead_letter_of_other_shard: Some(Absent),
            };
            assert_eq!(verdict(&evidence), Ok(expected), "{evidence:?}");
        }
    }
}
