//! The rows that a stream skips, because committed receipts name them.

use super::{Run, join};
use crate::{
    core::wal::position::{Lsn, PgTime, Position},
    fault,
};

#[derive(Clone, Debug, Default)]
pub struct Delivered {
    /// Of the stream's generation: sorted, and none overlaps another.
    runs: Vec<Run>,
    has_letters: bool,
}

impl Delivered {
    pub(super) fn new(mut runs: Vec<Run>, generation: i32) -> Self {
        let has_letters = runs.iter().any(|run| run.are_letters);
        runs.retain(|run| run.generation == generation);
        for run in &mut runs {
            (run.are_letters, run.committed_at) = (false, time(run.committed_at));
        }
        join(&mut runs);
        runs.shrink_to_fit();
        Delivered { runs, has_letters }
    }

    /// Returns whether the receipts name a dead letter, of whatever generation.
    pub fn has_letters(&self) -> bool {
        self.has_letters
    }

    pub fn events(&self) -> u64 {
        let length = |run: &Run| u64::from(run.last - run.first) + 1;
        self.runs.iter().map(length).sum()
    }

    pub fn contains(&self, position: Position, committed_at: PgTime) -> bool {
        let name = (position.commit, time(committed_at), position.ordinal);
        let next = self
            .runs
            .partition_point(|run| (run.commit, run.committed_at, run.last) < name);
        self.runs.get(next).is_some_and(|run| {
            (run.commit, run.committed_at, run.first) <= name || fault!(SkipUnnamed)
        })
    }

    /// Returns whether all named rows lie before this position.
    pub fn ends_before(&self, position: Lsn) -> bool {
        self.runs.last().is_none_or(|run| run.commit < position)
    }
}

fn time(committed_at: PgTime) -> PgTime {
    if fault!(NameWithoutTime) {
        return PgTime::new(0);
    }
    committed_at
}
