//! The verdict on progress: while the load runs and no fault holds the slot, it passes each settled row within
//! [`MOVES_WITHIN`].
//!
//! The time begins once the row's transaction and all earlier ones are at the broker or have dead letters. So a backlog
//! does not count against the publisher. `passed.rs` has the opposite verdict, on a slot that is too early.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

use walpost::core::wal::position::{Lsn, Position};

use super::{
    evidence::Evidence,
    history::{History, Moment},
    keeper::MOVES_WITHIN,
    observer::Sample,
    publication::Gap,
};

/// For each commit, when its last row was settled, or `Moment::MAX`.
type Settlements = BTreeMap<Lsn, Moment>;

/// Returns the longest time in milliseconds for which the slot stood before a settled transaction.
pub fn judge(
    evidence: &Evidence,
    positions: &HashMap<String, Position>,
    gaps: &[Gap],
    samples: &[Sample],
    history: &History,
) -> i64 {
    let waits = history.calm_periods().into_iter().filter_map(|calm| {
        let settled = settlements(evidence, positions, gaps, calm.end);
        longest_wait(settled, samples, &calm)
    });
    let Some((wait, sample)) = waits.max_by_key(|(wait, _)| *wait) else {
        return 0;
    };
    if wait > MOVES_WITHIN.as_millis() as i64 {
        let text = format!(
            "at {} the slot stood at {}, although the next transaction had been settled for {wait} ms without a fault",
            history.second(sample.at),
            sample.confirmed,
        );
        history.found("slot behind", Some(sample.at), text);
    }
    wait
}

/// A new stream settles rows again, so the last arrival before `end` counts. That of a released dead letter does not.
fn settlements(
    evidence: &Evidence,
    positions: &HashMap<String, Position>,
    gaps: &[Gap],
    end: Moment,
) -> Settlements {
    let mut moments: HashMap<_, _> = evidence.letters.iter().collect();
    for (record, at) in evidence.arrived.iter().filter(|(_, at)| *at < end) {
        let place = (record.topic.clone(), record.partition, record.offset);
        if let Some(id) = &record.id
            && !evidence.released.contains(&place)
        {
            let last = moments.entry(id).or_insert(at);
            *last = at.max(*last);
        }
    }
    let mut settled = Settlements::new();
    for event in &evidence.committed {
        if let Some(position) = positions.get(&event.id)
            && !gaps.iter().any(|gap| evidence.is_in(gap, event, positions))
        {
            let at = moments.get(&event.id).map_or(Moment::MAX, |at| **at);
            let last = settled.entry(position.commit).or_insert(at);
            *last = at.max(*last);
        }
    }
    settled
}

fn longest_wait(
    mut settled: Settlements,
    samples: &[Sample],
    calm: &Range<Moment>,
) -> Option<(i64, Sample)> {
    let mut latest = calm.start;
    for at in settled.values_mut() {
        latest = latest.max(*at);
        *at = latest;
    }
    let judged = samples.iter().filter(|sample| calm.contains(&sample.at));
    let waits = judged.filter_map(|sample| {
        let (_, since) = settled.range(sample.confirmed..).next()?;
        Some(((sample.at - since).max(0), *sample))
    });
    waits.max_by_key(|(wait, _)| *wait)
}

#[test]
fn a_wait_counts_only_without_a_fault_and_after_all_earlier_rows() {
    let commits = [(10, 500), (20, 100), (30, Moment::MAX), (40, 100)];
    let settled = Settlements::from(commits.map(|(lsn, at)| (Lsn::new(lsn), at)));
    for (confirmed, calm, expected) in [
        (10, 0..1_000, Some(400)),
        (15, 0..1_000, Some(400)),
        (10, 800..1_000, Some(100)),
        (10, 0..800, None),
        (25, 0..1_000, Some(0)),
        (45, 0..1_000, None),
    ] {
        let confirmed = Lsn::new(confirmed);
        let wait = longest_wait(settled.clone(), &[Sample { at: 900, confirmed }], &calm);
        assert_eq!(wait.map(|(wait, _)| wait), expected, "{confirmed} {calm:?}");
    }
}
