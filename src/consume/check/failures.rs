//! Reports the sampled events that would become dead letters, by cause. It quotes none of their values.

use std::collections::BTreeMap;

use crate::{
    base::finding::Findings,
    consume::{core::ConsumerRecord, event::NO_VERSION},
    core::dead_letter::messages::Fault,
};

/// Causes in one report, at most.
const MOST_CAUSES: usize = 10;

pub struct Failure<'a> {
    pub record: &'a ConsumerRecord,
    pub fault: Fault,
    /// The consumer has yet to apply it.
    pub is_pending: bool,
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
    causes.sort_by_key(|same| !same.iter().any(|it| it.is_pending));
    for same in causes.iter().take(MOST_CAUSES) {
        let pending = same.iter().find(|it| it.is_pending);
        let Failure { record, fault, .. } = pending.unwrap_or(&same[0]);
        let (count, partition, offset) = (same.len(), record.partition, record.offset);
        let later = if pending.is_some() {
            ""
        } else {
            " if they came now"
        };
        let message = format!(
            "consumer {name}: {count} of {sampled} sampled records would become dead letters{later}, such as {partition}/{offset}: {}",
            fault.summary
        );
        let fix = match &*fault.code {
            NO_VERSION => {
                "let the producer send a version with each event and each tombstone, and name its header in `version`"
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
