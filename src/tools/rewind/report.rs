//! What an operator reads before a rewind. What the topics lack comes first.

use super::{
    RewindTarget,
    plan::{Compaction, TopicPlan, Versions},
};
use crate::{
    base::time::in_utc,
    consume::consumer::{Consumer, Target},
    os::terminal::quantity,
};

pub fn describe(plans: &[TopicPlan]) -> Vec<String> {
    let mut lines = Vec::from_iter(plans.iter().flat_map(losses));
    lines.extend(plans.iter().flat_map(effects));
    if let Some(plan) = plans.iter().find(|it| !it.is_empty()) {
        lines.push("Their effects will repeat, and nothing undoes the first ones.".into());
        if matches!(plan.consumer.target, Target::Service) {
            let warning = "warning: the service gets the same Idempotency-Key as before, so it skips each event unless it has forgotten that key";
            lines.push(warning.into());
        }
    }
    lines
}

fn losses(plan: &TopicPlan) -> Vec<String> {
    let topic = &plan.consumer.topic;
    let mut lines = Vec::new();
    let cut_off = plan.ranges.cut_off().len() as u64;
    if cut_off > 0 {
        let reach = match plan.target {
            RewindTarget::Earliest => "no longer has its beginning".to_owned(),
            RewindTarget::Time(time) => format!("may no longer reach back to {}", in_utc(time)),
        };
        lines.push(format!(
            "warning: topic {topic} {reach}: Kafka has removed the first records of {}, and their events are not applied again",
            quantity(cut_off, "partition")
        ));
    }
    for (column, keys) in &plan.counts.emptied {
        lines.push(format!(
            "warning: column {column} loses its value in {}, whose events lack its member or header: if that was renamed, \
             list both sources in `columns` first",
            quantity(keys.len() as u64, "row")
        ));
    }
    if plan.counts.without_version > 0 {
        let tombstones = quantity(plan.counts.without_version, "tombstone");
        lines.push(format!("warning: {tombstones} without a version will wait for an operator, and hold the later events of their keys: ignore each whose key exists at the source"));
    }
    let compacted = match plan.compaction {
        Compaction::No => return lines,
        Compaction::Yes => "is",
        Compaction::Unknown => "may be",
    };
    lines.push(format!(
        "warning: topic {topic} {compacted} compacted, and the events that compaction has removed are not applied again"
    ));
    lines
}

fn effects(plan: &TopicPlan) -> Vec<String> {
    let Consumer { name, topic, .. } = &plan.consumer;
    let start = match plan.target {
        RewindTarget::Earliest => "its earliest record".to_owned(),
        RewindTarget::Time(time) => in_utc(time),
    };
    let events = quantity(plan.counts.events, "event");
    let mut lines = vec![format!(
        "consumer {name} will apply {events} of topic {topic} again, from {start} on"
    )];
    if plan.counts.skipped > 0 {
        let records = quantity(plan.counts.skipped, "further record");
        lines.push(format!(
            "  it skips {records}: duplicates, and events that were ignored"
        ));
    }
    if plan.counts.unlisted > 0 {
        let records = quantity(plan.counts.unlisted, "record");
        lines.push(format!(
            "  it skips {records} whose types `types` does not list"
        ));
    }
    let versions = match plan.versions() {
        Versions::Kept if !plan.is_empty() => {
            "  it keeps its versions, so it applies only the newest version of each key"
        }
        Versions::Forgotten => {
            "  it forgets its versions, so each key begins again with its first one"
        }
        Versions::Kept | Versions::None => return lines,
    };
    lines.push(versions.into());
    lines
}
