//! The notes under the summary of `find`: what else was seen, and what could not be read.

use super::{
    repair::{RESEND_IS_LATE, Repair, for_shard},
    undone::{MAY_BE_DROPPED, describe_unjudged},
};
use crate::{
    base::command_line::{CommandLine, walpost},
    config::Config,
    tools::audit::{
        gather::find::{facts::EventFacts, reused_id::IdReuse, slot::SlotSearch},
        judge::{
            undone::Fate,
            verdict::{Absence, Doubt, InTable, Source, Verdict},
        },
    },
};

/// Returns the notes on the tables, then those on each source in the order of reading, then those on the verdict.
pub fn notes(config: &Config, facts: &EventFacts, verdict: Verdict) -> Vec<String> {
    let mut notes = Vec::new();
    if verdict == Verdict::Delayed {
        return notes;
    }
    let tables = &facts.tables;
    for table in &tables.others_with_id {
        notes.push(format!("table {table} has another event with this id"));
    }
    // A delayed row without an error has probably moved to the outbox during the search.
    if let Some(delayed) = &tables.delayed
        && let Some(error) = &delayed.event.error
    {
        let table = &delayed.config.table;
        notes.push(format!(
            "table {table} has another event with this id, which the outbox refused: {error}"
        ));
    }
    for &source in &facts.sources_read {
        match source {
            Source::Slot => notes.extend(facts.slot.health.obstacle.clone()),
            Source::WholeTopic => {
                // With a row, the summary says this.
                notes.extend(slot_failure(facts).filter(|_| tables.row.is_none()));
                notes.extend(absence_note(config, facts));
            }
            _ => {}
        }
        if let Some(failure) = facts.broker_failure.iter().find(|it| it.during == source) {
            let error = &failure.error;
            notes.push(format!("its record was not looked for: {error}"));
        }
    }
    if facts
        .record
        .as_ref()
        .is_some_and(|record| record.is_of_other_producer)
        && tables.row.is_some()
    {
        notes.push("this record lacks walpost's headers, so another producer has sent it".into());
    }
    if let Some(Fate::Unknown(why)) = facts.record.as_ref().map(|record| record.fate)
        && tables.row.is_none()
    {
        let why = describe_unjudged(why);
        notes.push(format!(
            "it is unknown whether a failover or a restore has undone it: its record {why}"
        ));
    }
    notes.extend(id_reuse_note(config, facts));
    if let Some(other) = &facts.other_shard {
        notes.push(format!("its dead letter belongs to slot {}", other.slot));
    }
    add_verdict_notes(config, facts, verdict, &mut notes);
    notes.extend(tables.failure.as_ref().map(|error| format!("{error:#}")));
    if facts.evidence().shares_id {
        let audit = for_shard(config, walpost("audit"));
        notes.push(format!(
            "its table has several events with this id, and one was followed: `{audit}` checks each"
        ));
    }
    notes
}

fn id_reuse_note(config: &Config, facts: &EventFacts) -> Option<String> {
    let what = match &facts.id_reuse {
        IdReuse::NotFound => return None,
        IdReuse::Found(undone) => format!(
            "an event that a failover has undone had its id (topic {}, partition {}, offset {}), {MAY_BE_DROPPED}",
            undone.topic, undone.location.partition, undone.location.offset
        ),
        IdReuse::Unknown(why) => {
            format!("it is unknown whether an event that a failover has undone had its id: {why}")
        }
    };
    let audit = for_shard(config, walpost("audit"));
    Some(format!("{what}. `{audit}` names the keys of such events"))
}

fn absence_note(config: &Config, facts: &EventFacts) -> Option<String> {
    let lacks = |why| format!("the topic does not have its record: {why}");
    Some(match facts.absence? {
        Absence::Expired => lacks("it is older than the oldest record that Kafka has kept"),
        Absence::Compacted => {
            lacks("the topic is compacted, and keeps only the last record of a key")
        }
        Absence::SearchUnfinished if facts.tables.row.is_some() => format!(
            "the topic was not searched to its end: a longer --timeout, or `{}`, does that",
            for_shard(config, walpost("audit"))
        ),
        Absence::SearchUnfinished => format!(
            "the time ran out before the topics were searched to their ends: `{}` searches for longer",
            for_shard(config, walpost("find --all --timeout 10m"))
        ),
        Absence::NotAmongNewest => format!(
            "only the newest records of the topics were searched: `{}` searches all",
            for_shard(config, walpost("find --all --timeout 10m"))
        ),
        _ => return None,
    })
}

fn add_verdict_notes(config: &Config, facts: &EventFacts, verdict: Verdict, to: &mut Vec<String>) {
    match verdict {
        Verdict::Missing => {
            let harmless = "a row that was inserted after walpost.quiet(), or published under another \
                configuration, looks the same";
            to.extend([RESEND_IS_LATE.into(), harmless.into()]);
        }
        Verdict::Undecided(_)
            if facts.evidence().table == InTable::BeforeSlot
                || verdict == Verdict::Undecided(Doubt::Topic(Absence::TooYoungToExpire)) =>
        {
            let repair = repair_command(config, facts);
            to.extend(repair.map(|repair| format!("if it was never published, run `{repair}`")));
        }
        Verdict::NotFound => {
            let typed = &facts.spellings[0];
            if config.outbox.iter().any(|it| !it.key.is_empty()) {
                let by_key = walpost("find").option("--key", typed);
                to.push(format!("if this is a key, `{by_key}` lists its events"));
            }
            if config.outbox.iter().any(|it| it.delayed.is_some()) {
                to.push("a delayed event that was cancelled leaves no trace".into());
            }
            if config.outbox.iter().any(|it| !it.condition.is_empty()) {
                to.push("a row that `where` leaves out is no event, and is not found".into());
            }
        }
        _ => {}
    }
}

pub fn slot_failure(facts: &EventFacts) -> Option<String> {
    let SlotSearch::Failed(error) = &facts.slot.event else {
        return None;
    };
    Some(format!("the slot cannot tell whether it waits: {error}"))
}

pub fn repair_command(config: &Config, facts: &EventFacts) -> Option<CommandLine> {
    let row = facts.tables.row.as_ref()?;
    let repair = Repair::of(config, &row.shape.mapping);
    Some(repair.event(
        &row.id_in_table,
        &row.scope,
        !facts.may_have_later_rows,
        row.number,
    ))
}
