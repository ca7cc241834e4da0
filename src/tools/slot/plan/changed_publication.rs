//! What a changed publication means for the events that wait in the slot, and the ways to save them.
//!
//! To *accept* a changed publication is to record it as the expected one, as `init --accept-publication` does. Its
//! *fingerprint* is what walpost records of it to notice any change.

use super::Survey;
use crate::{
    base::command_line::CommandLine,
    postgres::slot::{
        diagnosis::health as check_health,
        facts::{Names, SlotFacts},
        health::unmoved as check_not_moved,
    },
};

/// The last way to save events that no publisher can read from the slot.
pub const RESCUE: &str = "read the events from a copy of the slot and insert them again, as \"Events that no publisher can read\" in \
    `walpost docs repairs` shows";

/// Returns whether `publish_via_partition_root` may have been off for a partitioned table. The slot then has events under
/// the names of partitions, which no publisher reads. Only a publication whose options are unchanged rules that out.
pub fn may_have_streamed_partitions(facts: &SlotFacts) -> bool {
    let mut tables = facts.tables.iter().flat_map(|found| &found.table);
    let fingerprints = facts.state.fingerprint().zip(facts.fingerprint());
    let has_same_options =
        fingerprints.is_some_and(|(recorded, today)| recorded.has_same_pg_publication(&today));
    tables.any(|table| table.is_partitioned()) && !has_same_options
}

/// Returns the facts as they are once the publication is accepted.
pub(super) fn accepted(facts: &SlotFacts) -> SlotFacts {
    let mut facts = facts.clone();
    let fingerprint = facts.fingerprint();
    facts.state.accept_publication(fingerprint);
    facts
}

/// Returns whether a publisher could read the slot once the publication is accepted.
pub fn is_readable_if_accepted(facts: &SlotFacts, names: &Names) -> bool {
    let facts = accepted(facts);
    check_health(&facts, names).is_ok() && check_not_moved(&facts, names).is_ok()
}

/// Returns the publication that the slot was read with before the configuration named another one. `None` if it was renamed
/// since: `pgoutput` looks a publication up by the name that it had at each change, so the new name cannot decode them.
pub fn usable_former_publication<'a>(facts: &SlotFacts, survey: &'a Survey) -> Option<&'a str> {
    let recorded = facts.state.publication_name();
    let former = survey.former_publication.as_deref();
    former.filter(|former| recorded.is_none_or(|name| name == *former))
}

/// Returns how to publish the events that only the `former` publication can decode. `command` then changes to the new one.
pub fn drain_former_publication(former: &str, command: CommandLine) -> String {
    format!(
        "To publish them first, set `postgres.publication` back to {former}, start the publisher, and run `walpost drain`. Then stop \
         it, and run {} with the new name",
        command.inline()
    )
}

/// Returns how to publish the events from before the publication was renamed, dropped or replaced.
pub fn accept_under_former_name(facts: &SlotFacts, names: &Names) -> String {
    let rename = match facts.state.publication_name() {
        Some(name) if name == names.publication => String::new(),
        Some(name) => {
            format!("rename the publication to {name}, set `postgres.publication` back to that, ")
        }
        None => "give the publication its former name if that has changed, ".into(),
    };
    format!(
        "To publish them first, {rename}run `walpost init --accept-publication`, and start the publisher. It stops where the \
         publication was missing; then run `walpost recover`"
    )
}

/// Returns whether the configured publication is the recorded one, under the name by which the slot was decoded. `None`: one of
/// them is unknown.
pub fn is_recorded_publication(facts: &SlotFacts, names: &Names) -> Option<bool> {
    let (recorded, today) = facts.state.fingerprint().zip(facts.fingerprint())?;
    let has_recorded_name = facts.state.publication_name() == Some(names.publication.as_str());
    // A rename updates the row in `pg_publication`, so an unchanged row has kept its name.
    Some(
        recorded.has_same_pg_publication(&today)
            || (has_recorded_name && recorded.has_same_publication_oid(&today)),
    )
}
