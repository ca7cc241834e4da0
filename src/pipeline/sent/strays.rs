//! Counts the strays of one table, between the steps of its rounds.
//!
//! A row of the publisher's backlog is unsent and has no entry either. So a count first waits until the slots have passed the present
//! rows, and then reads only those. The last result stands meanwhile, and after a count that has failed.

use std::time::Duration;

use tokio::time::Instant;

use super::{next_look, rested_after};
use crate::{
    core::wal::position::Lsn,
    postgres::{
        client::predicate::Predicate,
        outbox::sent::{
            Marker,
            cutoff::Cutoff,
            rows::{NotedRows, Strays},
        },
    },
};

const EVERY: Duration = Duration::from_secs(60);

/// Strays are not counted beside more entries, because the count reads them all.
const MOST_ENTRIES: u64 = 1_000_000;

enum Step {
    Begin,
    /// Reads the rows in this range of `order_by`, once the slots have passed the cutoff.
    Read {
        range: Predicate,
        cutoff: Cutoff,
    },
    /// Tests these rows again once the slots have passed them, because some may have committed after the cutoff.
    Confirm(NotedRows),
}

impl Step {
    fn awaited_lsn(&self) -> Option<Lsn> {
        match self {
            Step::Begin => None,
            Step::Read { cutoff, .. } => Some(cutoff.lsn),
            Step::Confirm(noted) => Some(noted.lsn),
        }
    }
}

/// What a step has found out.
pub(super) enum Counted {
    NotYet,
    NoStray,
    Strays(Strays),
}

pub(super) struct StrayCount {
    step: Step,
    next_step: Instant,
    next_count: Instant,
    /// When the last step that did more than look at the slots has begun.
    since: Instant,
}

impl StrayCount {
    pub fn new() -> Self {
        let now = Instant::now();
        StrayCount {
            step: Step::Begin,
            next_step: now,
            next_count: now,
            since: now,
        }
    }

    pub fn next_step(&self) -> Instant {
        self.next_step
    }

    /// Takes the next step. A failure ends the count.
    pub async fn advance(&mut self, marker: Marker<'_>) -> anyhow::Result<Counted> {
        let began = Instant::now();
        let counted = self.try_advance(marker).await;
        self.next_count = self.next_count.max(rested_after(began));
        self.next_step = match self.step {
            Step::Begin => self.next_count,
            _ => next_look(self.since),
        };
        counted
    }

    async fn try_advance(&mut self, marker: Marker<'_>) -> anyhow::Result<Counted> {
        let step = std::mem::replace(&mut self.step, Step::Begin);
        if let Some(lsn) = step.awaited_lsn()
            && !marker.rows().slots_behind(lsn).await?.is_empty()
        {
            self.step = step;
            return Ok(Counted::NotYet);
        }
        self.since = Instant::now();
        match step {
            Step::Begin => {
                self.next_count = self.since + EVERY;
                let range = marker.rows().present_range().await?;
                let cutoff = marker.queue().state().await?.cutoff;
                self.step = Step::Read { range, cutoff };
            }
            Step::Read { range, cutoff } => {
                if marker.queue().state().await?.entries > MOST_ENTRIES {
                    return Ok(Counted::NotYet);
                }
                match marker.rows().read_strays(range, &cutoff).await? {
                    Some(noted) => self.step = Step::Confirm(noted),
                    None => return Ok(Counted::NoStray),
                }
            }
            Step::Confirm(noted) => {
                let strays = marker.rows().confirm_strays(&noted).await?;
                return Ok(strays.map_or(Counted::NoStray, Counted::Strays));
            }
        }
        Ok(Counted::NotYet)
    }
}
