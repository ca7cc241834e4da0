//! The cutoffs of a table whose queue is long. They let its rounds go on while a slot stays behind.
//!
//! # Example
//!
//! A slot stays 60 s behind, and a cutoff is added every 5 s. At second 100, the slot has passed that of second 40. So a round marks
//! the rows up to there, and the next round those up to second 45.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::table::ROUND;
use crate::postgres::outbox::sent::{Marker, cutoff::Cutoff};

/// A longer lag only makes the marks come in bursts, because each cutoff stands for all earlier rows.
const MOST_CUTOFFS: usize = 32;

#[derive(Default)]
pub(super) struct Cutoffs {
    /// Each with the time at which it was added, the oldest first.
    taken: VecDeque<(Cutoff, Instant)>,
}

/// How far the slots are among the cutoffs.
pub(super) struct SlotProgress {
    /// The newest cutoff that all slots have passed.
    pub passed: Option<Cutoff>,
    /// The slots that have not passed the next one.
    pub behind: Vec<String>,
    /// When that one was added.
    pub since: Instant,
}

impl Cutoffs {
    pub fn offer(&mut self, cutoff: Cutoff) {
        let is_due = self
            .taken
            .back()
            .is_none_or(|(_, at)| at.elapsed() >= ROUND);
        if is_due && self.taken.len() < MOST_CUTOFFS {
            self.taken.push_back((cutoff, Instant::now()));
        }
    }

    pub fn clear(&mut self) {
        self.taken.clear();
    }

    pub fn is_empty(&self) -> bool {
        self.taken.is_empty()
    }

    /// Asks where the slots are, and forgets the cutoffs before the newest one that they have passed.
    pub async fn advance(&mut self, marker: Marker<'_>) -> anyhow::Result<SlotProgress> {
        let mut progress = SlotProgress {
            passed: None,
            behind: Vec::new(),
            since: Instant::now(),
        };
        let mut passed = 0usize;
        for (cutoff, at) in &self.taken {
            progress.behind = marker.rows().slots_behind(cutoff.lsn).await?;
            if !progress.behind.is_empty() {
                progress.since = *at;
                break;
            }
            progress.passed = Some(cutoff.clone());
            passed += 1;
        }
        self.taken.drain(..passed.saturating_sub(1));
        Ok(progress)
    }
}
