//! Gives each row of an audit its verdict once all evidence is read, and counts the verdicts.

use super::{
    event::Event,
    fault::Fault,
    findings::{Detail, Findings, RowCounts, SharedAddress, UndecidedCause},
    record::{Location, TopicFacts},
    removal::Removals,
    verdict::{Absence, Doubt, Proof, Verdict, verdict},
};

/// Counts the records beyond one for each row. The `events` have `records` in all, and are sorted by identity.
pub fn count_duplicates(events: &[Event], records: usize, counts: &mut RowCounts) {
    let mut expected = 0;
    for rows in events.chunk_by(Event::is_same) {
        let of_event = usize::from(rows[0].record_count);
        expected += of_event.min(rows.len());
        counts.events_with_duplicates += u64::from(of_event > rows.len());
    }
    counts.duplicate_records += (records - expected) as u64;
}

/// Judges the `events`, which are sorted by identity. Several rows of one event share its verdict.
pub fn judge_each(
    events: &[Event],
    topics: &[TopicFacts],
    removals: &Removals<'_>,
    counts: &mut RowCounts,
    findings: &mut Findings,
) {
    for rows in events.chunk_by(Event::is_same) {
        let event = &rows[0];
        let topic = &topics[usize::from(event.topic)];
        let verdict = final_verdict(event, topic, removals);
        if let Some(cause) = count(rows, topic, verdict, counts) {
            findings.add_undecided(event, cause);
        }
        let mut report = |fault, record| {
            let repair = Detail::Repair {
                is_newest_of_key: removals.is_newest_of_key(event) && !topic.may_have_later_rows,
                row_order: event.row_order,
            };
            findings.add(fault, event, record, repair);
            let lowest = counts.repair_from.get_or_insert(event.row_order);
            *lowest = event.row_order.min(*lowest);
            let shared = counts.repairs_share.get_or_insert(SharedAddress {
                topic: Some(event.topic),
                key: event.key,
            });
            shared.topic.take_if(|topic| *topic != event.topic);
            shared.key.take_if(|key| Some(*key) != event.key);
        };
        if verdict == Verdict::Missing {
            rows.iter().for_each(|_| report(Fault::Lost, None));
        } else if let Some(replay) = displacing_replay(event, topic, verdict, removals) {
            report(Fault::Stale, Some(replay));
        }
    }
}

/// Explains an absence only if the verdict asks for that, because it is the costly part.
fn final_verdict(event: &Event, topic: &TopicFacts, removals: &Removals<'_>) -> Verdict {
    verdict(&event.evidence(None)).unwrap_or_else(|_| {
        let absence = if topic.is_read_to_end {
            removals.absence(event)
        } else {
            Absence::TopicUnreadable
        };
        // The only other source that it can lack is the slot.
        verdict(&event.evidence(Some(absence))).unwrap_or(Verdict::Undecided(Doubt::SlotUnreadable))
    })
}

/// Counts the rows of one event, and returns the cause if they are undecided.
fn count(
    rows: &[Event],
    topic: &TopicFacts,
    verdict: Verdict,
    counts: &mut RowCounts,
) -> Option<UndecidedCause> {
    use UndecidedCause::*;
    counts.rows += rows.len() as u64;
    let undecided = &mut counts.undecided;
    let (count, cause) = match verdict {
        Verdict::Missing => return None,
        Verdict::Published(Proof::Record) => (&mut counts.found, None),
        Verdict::Published(_) => (&mut counts.expired, None),
        Verdict::DeadLetter => (&mut counts.with_dead_letter, None),
        Verdict::Waiting => (&mut counts.waiting, None),
        // A readable slot would not decide these rows, so they are not counted against it.
        _ if !topic.is_read_to_end => (&mut undecided.topic_unreadable, Some(TopicUnreadable)),
        _ if rows[0].is_before_slot => (&mut undecided.before_slot, Some(BeforeSlot)),
        Verdict::Undecided(Doubt::SlotUnreadable) => {
            (&mut undecided.slot_unreadable, Some(SlotUnreadable))
        }
        Verdict::Undecided(Doubt::MaybeSkipped) => {
            (&mut undecided.maybe_skipped, Some(MaybeSkipped))
        }
        Verdict::Undecided(Doubt::Topic(Absence::TooYoungToExpire)) => {
            (&mut undecided.too_young_to_expire, Some(TooYoungToExpire))
        }
        _ => (&mut undecided.unexplained, Some(Unexplained)),
    };
    *count += rows.len() as u64;
    cause
}

/// Returns the replay of an older event that compaction keeps instead of this one, the newest of its key.
fn displacing_replay(
    event: &Event,
    topic: &TopicFacts,
    verdict: Verdict,
    removals: &Removals<'_>,
) -> Option<Location> {
    // A row that waits in a backfill is sent again anyway.
    let was_sent = (event.record_count > 0 && !event.is_waiting()) || verdict == Verdict::Displaced;
    if !(was_sent && topic.is_read_to_end && topic.may_be_compacted()) {
        return None;
    }
    let replay = removals.older_replay(event)?;
    removals.is_newest_of_key(event).then_some(Location {
        topic: event.topic,
        partition: replay.partition,
        offset: replay.offset,
        position: None,
    })
}
