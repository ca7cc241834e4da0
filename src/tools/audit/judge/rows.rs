//! Gives each row of an audit its verdict once all evidence is read, and counts the verdicts.

use super::{
    event::Event,
    fault::Fault,
    findings::{Detail, Findings, RowCounts, SharedAddress},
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
        count(rows, topic, verdict, counts);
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

fn count(rows: &[Event], topic: &TopicFacts, verdict: Verdict, counts: &mut RowCounts) {
    let is_before_slot = rows[0].is_before_slot;
    let rows = rows.len() as u64;
    counts.rows += rows;
    match verdict {
        Verdict::Missing => {}
        Verdict::Published(Proof::Record) => counts.found += rows,
        Verdict::Published(_) => counts.expired += rows,
        Verdict::DeadLetter => counts.with_dead_letter += rows,
        Verdict::Waiting => counts.waiting += rows,
        // A readable slot would not decide these rows, so they are not counted against it.
        _ if !topic.is_read_to_end => counts.undecided.topic_unreadable += rows,
        _ if is_before_slot => counts.undecided.before_slot += rows,
        Verdict::Undecided(Doubt::SlotUnreadable) => counts.undecided.slot_unreadable += rows,
        Verdict::Undecided(Doubt::MaybeSkipped) => counts.undecided.maybe_skipped += rows,
        Verdict::Undecided(Doubt::Topic(Absence::TooYoungToExpire)) => {
            counts.undecided.too_young_to_expire += rows
        }
        _ => counts.undecided.unexplained += rows,
    }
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
