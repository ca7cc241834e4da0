//! Puts the verdict on one event into words: its state, a summary, and the next command.

use super::{
    TOO_YOUNG, UNEXPLAINED,
    answer::{Answer, AtConsumer, State},
    notes::{notes, repair_command, slot_failure},
    repair::for_shard,
    undone::describe_undone,
};
use crate::{
    base::{
        command_line::{CommandLine, walpost},
        time::in_utc,
    },
    config::{Config, Shard},
    core::dead_letter::state::Status,
    dead_letters::of_event::DeadLetterOfEvent,
    tools::audit::{
        gather::{
            find::{
                consumers::Inbox,
                facts::{EventFacts, PartitionOffset},
                row::DelayedRow,
                slot::SlotSearch,
                spelling::uuid_in,
            },
            slot::SkipCause,
        },
        judge::{
            undone::Fate,
            verdict::{Absence, Doubt, Proof, Verdict},
        },
    },
};

/// `other_shard`: the event belongs to this shard, and not to the one that was asked.
pub fn answer(
    config: &Config,
    facts: &EventFacts,
    verdict: Verdict,
    inboxes: Vec<Inbox>,
    other_shard: Option<Shard>,
) -> Answer {
    let dead_letter = facts.dead_letter_of_any_shard();
    let is_ignored = dead_letter.is_some_and(|it| it.status == Status::Ignored);
    let (state, proof) = match verdict {
        Verdict::Delayed => (State::Delayed, None),
        Verdict::Published(proof) => (State::Published, Some(proof)),
        Verdict::DeadLetter if is_ignored => (State::Ignored, Some(Proof::DeadLetter)),
        Verdict::DeadLetter => (State::DeadLetter, Some(Proof::DeadLetter)),
        Verdict::Waiting => (State::Waiting, Some(Proof::Slot)),
        Verdict::Missing => (State::Missing, Some(Proof::Slot)),
        Verdict::Undone => (State::Undone, Some(Proof::Record)),
        Verdict::OnePublished(_)
        | Verdict::Displaced
        | Verdict::Undecided(_)
        | Verdict::NotFound => (State::Unknown, None),
    };
    let names = facts.names();
    let location = facts.location();
    let position = match (&facts.record, &facts.slot.event) {
        (Some(record), _) => record.position.clone(),
        (_, SlotSearch::Found { position, .. }) if location.is_none() => Some(position.to_string()),
        _ => None,
    };
    let delayed = facts.tables.delayed.as_ref();
    let due_at = delayed.and_then(|row| row.event.due_at);
    let will_arrive = location.is_some() || matches!(state, State::Waiting | State::DeadLetter);
    let at_consumer = |inbox| AtConsumer::new(inbox, will_arrive);
    let mut notes = notes(config, facts, verdict);
    notes.extend(other_shard.map(|shard| format!("it belongs to shard {shard}")));
    Answer {
        event_id: names.event_id,
        state,
        summary: summary(facts, verdict).expect("the verdict is of these facts"),
        proof,
        outbox: names.outbox,
        topic: names.topic,
        partition: location.map(|it| it.partition).or(facts.expected_partition),
        offset: location.map(|it| it.offset),
        key: names.key,
        position,
        row: facts.tables.row.as_ref().map(|row| row.shown.clone()),
        due_at: due_at.filter(|_| state == State::Delayed),
        dead_letter: dead_letter.map(|it| it.id),
        dead_letter_status: dead_letter.map(|it| it.status.name()),
        consumers: inboxes.into_iter().map(at_consumer).collect(),
        command: next_command(config, facts, verdict).map(|it| it.to_string()),
        notes,
    }
}

/// Returns `None` only for a verdict that was not made of these facts, such as `DeadLetter` without one.
fn summary(facts: &EventFacts, verdict: Verdict) -> Option<String> {
    let is_uuid = facts.spellings.iter().any(|id| uuid_in(id).is_some());
    let text = match verdict {
        Verdict::Delayed => &delayed_summary(facts.tables.delayed.as_ref()?),
        Verdict::Published(proof) => &format!("published: {}", proof_in_words(facts, proof)?),
        Verdict::OnePublished(proof) => &format!(
            "unknown: the id is not unique; one of its events is published: {}",
            proof_in_words(facts, proof)?
        ),
        Verdict::DeadLetter => &dead_letter_summary(facts.dead_letter_of_any_shard()?),
        Verdict::Waiting if matches!(facts.slot.event, SlotSearch::InBackfill) => {
            "waiting: the publisher has not finished publishing the rows of its table"
        }
        Verdict::Waiting => "waiting: the slot has not confirmed it",
        Verdict::Missing => {
            "missing: the slot has passed its row, and it has neither a record nor an open dead letter"
        }
        Verdict::Undone => {
            let Fate::Undone(end) = facts.record.as_ref()?.fate else {
                return None;
            };
            let place = proof_in_words(facts, Proof::Record)?;
            &format!("undone: {}; its record is in {place}", describe_undone(end))
        }
        Verdict::Displaced => {
            "unknown: the topic is compacted, and the last record of its key repeats an older event"
        }
        Verdict::Undecided(doubt) => &format!("unknown: {}", doubt_in_words(facts, doubt)?),
        Verdict::NotFound if facts.tables.have_only_uuids() && !is_uuid => {
            "unknown: this is not a uuid, as the event ids of the tables are: give one whole id, with all \
             its 32 digits"
        }
        Verdict::NotFound => "unknown: no row, dead letter or record with this id was found",
    };
    Some(text.to_owned())
}

fn delayed_summary(DelayedRow { config, event }: &DelayedRow) -> String {
    let table = &config.table;
    let at = event.due_at.map(in_utc);
    let at = at.as_deref().unwrap_or("an infinite or very distant time");
    match &event.error {
        _ if !event.is_due => format!("delayed: it waits in {table} until {at}"),
        None => format!("delayed: it was due at {at}, and is still in {table}"),
        Some(error) => format!(
            "delayed: it was due at {at}, and stays in {table} because the outbox refused it: {error}"
        ),
    }
}

fn proof_in_words(facts: &EventFacts, proof: Proof) -> Option<String> {
    Some(match (proof, facts.location()) {
        (Proof::Record | Proof::Consumer, Some(PartitionOffset { partition, offset })) => {
            let topic = facts.names().topic?;
            format!("topic {topic}, partition {partition}, offset {offset}")
        }
        (Proof::Record | Proof::Consumer, None) => {
            let queue = &facts.consumer.as_ref()?.topic_or_queue;
            format!("a consumer has taken it from queue {queue}")
        }
        (Proof::DeadLetter, _) => {
            let id = facts.dead_letter_of_any_shard()?.id;
            format!("the broker acknowledged it when dead letter {id} was sent")
        }
        (Proof::Slot, _) => "the slot has confirmed its row, and it has no dead letter".into(),
    })
}

fn dead_letter_summary(dead_letter: &DeadLetterOfEvent) -> String {
    let DeadLetterOfEvent { id, status, .. } = dead_letter;
    let why = match (status, dead_letter.held_behind, &dead_letter.error_code) {
        (Status::Held, Some(first), _) => format!(", behind dead letter {first} of its key"),
        (_, _, Some(code)) => format!(", {code}"),
        _ => String::new(),
    };
    match status {
        Status::Ignored => format!("ignored: an operator gave up dead letter {id}{why}"),
        _ => format!("dead letter {id}: {}{why}", status.name()),
    }
}

fn doubt_in_words(facts: &EventFacts, doubt: Doubt) -> Option<String> {
    let only_row = "the table has its row, but no record was found, and";
    let no_record = "no record of its row was found, and";
    let passed = "the slot has passed its row, but";
    Some(match doubt {
        Doubt::SlotUnreadable => format!("{only_row} {}", slot_failure(facts)?),
        Doubt::BeforeSlot => format!("{only_row} the row is older than the slot"),
        Doubt::MaybeSkipped => match facts.slot.health.skip_cause? {
            SkipCause::SlotMoved => format!("{no_record} the slot was moved by another program"),
            SkipCause::HistoryUnknown => format!("{no_record} the slot's history is unknown"),
            SkipCause::PublicationChanged => format!(
                "{no_record} the publication has changed, so the slot may never have had the row"
            ),
        },
        Doubt::Topic(Absence::SearchUnfinished | Absence::NotAmongNewest) => {
            format!("{passed} no record was found in time")
        }
        Doubt::Topic(Absence::TopicUnreadable) => format!("{passed} its topic cannot be read"),
        Doubt::Topic(Absence::TooYoungToExpire) => format!("{passed} {TOO_YOUNG}"),
        Doubt::Topic(_) => format!("{passed} {UNEXPLAINED}"),
    })
}

fn next_command(config: &Config, facts: &EventFacts, verdict: Verdict) -> Option<CommandLine> {
    match verdict {
        Verdict::Delayed if !facts.tables.delayed.as_ref()?.event.is_due => None,
        Verdict::Delayed | Verdict::Waiting => Some(for_shard(config, walpost("status"))),
        Verdict::Undone => Some(for_shard(config, walpost("audit"))),
        Verdict::Missing | Verdict::Displaced => repair_command(config, facts),
        Verdict::DeadLetter => {
            let show = walpost("dead-letters show").value(facts.dead_letter_of_any_shard()?.id);
            let Some(other) = &facts.other_shard else {
                return Some(for_shard(config, show));
            };
            let shard = Shard::of_slot(&other.slot).map_or("1/1".into(), |it| it.to_string());
            Some(show.option("--shard", shard))
        }
        _ => None,
    }
}
