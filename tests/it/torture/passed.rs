//! Where the slot stood, and when, against what was in Kafka or a dead letter by then.

use std::collections::HashMap;

use walpost::core::wal::position::{Lsn, Position};

use super::{evidence::Evidence, history::History, observer::Sample, publication::Gap};
use crate::checker::Committed;

impl Evidence {
    /// Whatever the slot had passed was in Kafka by then.
    pub(super) fn judge_slot(
        &self,
        positions: &HashMap<String, Position>,
        gaps: &[Gap],
        samples: &[Sample],
        history: &History,
    ) {
        // For each position the first moment at which the slot stood there or further.
        let mut passed: Vec<Sample> = samples.to_vec();
        passed.sort_by_key(|sample| std::cmp::Reverse((sample.confirmed, sample.at)));
        let mut earliest: Option<Sample> = None;
        for sample in &mut passed {
            let first = earliest
                .filter(|first| first.at < sample.at)
                .unwrap_or(*sample);
            earliest = Some(first);
            *sample = Sample {
                confirmed: sample.confirmed,
                at: first.at,
            };
        }
        let moment = |commit: Lsn| {
            // A confirmed position never lies inside a commit record.
            let count = passed.partition_point(|sample| sample.confirmed > commit);
            count.checked_sub(1).map(|last| passed[last])
        };
        let mut ahead: Vec<(&Committed, Position, Sample)> = Vec::new();
        for event in &self.committed {
            let Some(position) = positions.get(&event.id) else {
                continue;
            };
            if gaps.iter().any(|gap| self.is_in(gap, event, positions)) {
                continue;
            }
            // A letter lets the slot pass, once it is committed.
            let settled = [self.first.get(&event.id), self.letters.get(&event.id)];
            let settled = settled.into_iter().flatten().min();
            if let Some(sample) = moment(position.commit)
                && settled.is_none_or(|at| *at > sample.at)
            {
                ahead.push((event, *position, sample));
            }
        }
        let Some((event, position, sample)) = ahead.iter().min_by_key(|(_, position, _)| *position)
        else {
            return;
        };
        let arrival = match self.first.get(&event.id) {
            Some(at) => format!("the broker took it at {}", history.second(*at)),
            None => "it is not in Kafka".to_owned(),
        };
        let letter = match self.letters.get(&event.id) {
            Some(at) => format!("its dead letter was committed at {}", history.second(*at)),
            None => "it has no dead letter".to_owned(),
        };
        let text = format!(
            "{} rows were passed by the slot before they were in Kafka or a dead letter; the first is event {} from {position}: at {} the slot had passed it, {arrival}, {letter}{}",
            ahead.len(),
            event.id,
            history.second(sample.at),
            self.around(Some(&event.id), history),
        );
        history.found("slot ahead", Some(sample.at), text);
    }
}
