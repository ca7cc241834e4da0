//! The slot's dead letters: events that are not published, although nothing else may be wrong.

use tokio_postgres::Client;

use super::within;
use crate::{
    base::finding::Findings,
    dead_letters::operator::{count, ignored_events},
    postgres::{schema_version, slot::facts::SlotFacts},
    sink::sample::Sample,
};

/// The newest ignored events that are looked up. Only the newest rows of a table are sampled.
const MOST_IGNORED: i64 = 10_000;

/// Warns of open dead letters, and keeps ignored events out of the sampled rows. A role that may not
/// read dead letters has a finding of its own.
pub async fn check(
    client: &Client,
    slot: &str,
    facts: &SlotFacts,
    sample: &mut Sample,
    findings: &mut Findings,
) {
    if facts.schema_version != Some(schema_version::VERSION) {
        return;
    }
    let id = "dead_letters.open";
    let counted = match within(count(client, slot, &[], false)).await {
        Ok(Some(counted)) => counted,
        Ok(None) => return,
        Err(error) => {
            let what = format!("the dead letters of slot {slot}");
            return findings.unread(id, slot, &what, &error);
        }
    };
    match counted.letters.unpublished() {
        None => findings.pass(id, slot, format!("slot {slot}: no open dead letter")),
        Some(events) => {
            let message = format!("slot {slot} has open dead letters: {events}");
            let fix = "`walpost dead-letters list` shows the causes; repair them and replay, or ignore the events";
            findings.warn(id, slot, message, fix);
        }
    }
    let ignored = within(ignored_events(client, slot, MOST_IGNORED)).await;
    sample.ignore(ignored.unwrap_or_default());
}
