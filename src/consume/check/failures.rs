//! Reports the sampled events that would become dead letters, by cause. It quotes none of their values.

use std::collections::BTreeMap;

use crate::{
    base::finding::Findings,
    consume::{core::ConsumerRecord, event::NO_VERSION},
    core::dead_letter::messages::Fault,
};

/// Causes in one report, at most.
const MOST_CAUSES: usize = 10;

/// The excuse of a record that the consumer has passed, or will skip.
pub const IS_PAST: &str = "if they were new";

pub struct Failure<'a> {
    pub record: &'a ConsumerRecord,
    pub fault: Fault,
    /// Why it may not become one, as the end of "would become dead letters". `None`: it will.
    pub excuse: Option<&'static str>,
}

/// A cause fails the check if it stops an event that is still to be applied.
pub fn report(name: &str, failures: &[Failure<'_>], sampled: usize, findings: &mut Findings) {
    let mut causes = BTreeMap::<_, Vec<_>>::new();
    for failure in failures {
        causes
            .entry(&failure.fault.summary)
            .or_default()
            .push(failure);
    }
    let mut causes = Vec::from_iter(causes.into_values());
    causes.sort_by_key(|same| !same.iter().any(|it| it.excuse.is_none()));
    for same in causes.iter().take(MOST_CAUSES) {
        let pending = same.iter().find(|it| it.excuse.is_none());
        let Failure {
            record,
            fault,
            excuse,
        } = pending.unwrap_or(&same[0]);
        let (count, partition, offset) = (same.len(), record.partition, record.offset);
        let later = excuse.map_or_else(String::new, |it| format!(" {it}"));
        let message = format!(
            "consumer {name}: {count} of {sampled} sampled records would become dead letters{later}, such as {partition}/{offset}: {}",
            fault.summary
        );
        let fix = match &*fault.code {
            NO_VERSION => {
                "name the header or the path of the version in `version`. A tombstone has no value, so it needs that header"
            }
            "23502" => {
                "correct the column's source in `columns`, let the producer always send it, or drop the column's NOT NULL"
            }
            code if code.starts_with(|it: char| it.is_ascii_digit()) => {
                "change the column's type, correct its source in `columns`, or let the producer send a value that fits"
            }
            _ => {
                "correct this [[consumer]] or the producer, or use a function; see `walpost docs projections`"
            }
        };
        if pending.is_some() {
            findings.fail("consumer.rows", name, message, fix);
        } else {
            findings.warn("consumer.rows", name, message, fix);
        }
    }
}
