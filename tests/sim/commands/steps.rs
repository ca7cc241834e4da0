//! Applies the steps of a real plan of `init` or `recover` to the model, as `src/tools/slot/apply.rs` does to a server.

use std::collections::VecDeque;

use walpost::{
    base::error::Exit,
    core::wal::position::Lsn,
    postgres::slot::{backfill::BackfillRequest, publication::covers},
    stop,
    tools::{
        audit::Fault,
        slot::plan::{Plan, Step},
    },
};

use super::*;
use crate::{
    checker::consumer::announced,
    postgres::{NAMES, Rows},
};

#[derive(Debug)]
pub struct Steps {
    left: VecDeque<Step>,
    /// An operator chose the rows, not a lost position.
    choice: Option<Choice>,
    publication: u32,
    created: Option<Lsn>,
    /// The event that only the slot has.
    without_row: Option<usize>,
    /// The plan says beforehand that the order may change.
    gives_up_order: bool,
    /// The fingerprint of the publication that the plan was made for.
    planned: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct Choice {
    is_forced: bool,
    /// How many rows clean-up had removed when the plan was made.
    removed: usize,
}

impl Steps {
    pub fn admit(
        world: &World,
        plan: Plan,
        are_chosen: bool,
        is_forced: bool,
    ) -> Result<Self, Stop> {
        plan.admit(is_forced)?;
        let removed = world.postgres.disk.removed.len();
        Ok(Steps {
            gives_up_order: plan
                .costs
                .iter()
                .any(|cost| announced(&cost.what).contains(&Fault::OutOfOrder)),
            planned: world.postgres.disk.installed.publication,
            without_row: None,
            left: plan.steps.into(),
            choice: are_chosen.then_some(Choice { is_forced, removed }),
            publication: 0,
            created: None,
        })
    }

    pub fn without_row(self, without_row: Option<usize>) -> Self {
        Steps {
            without_row,
            ..self
        }
    }

    pub(super) fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let Some(step) = self.left.front() else {
            return Ok(Then::Done);
        };
        let (clock, postgres) = (world.clock, &mut world.postgres);
        match step {
            Step::Audit(..) | Step::ResetCoverage => {}
            Step::AcceptPublication | Step::EnableFailover => unreachable!("{step:?}"),
            Step::CreatePublication if postgres.disk.installed.has_publication => {
                return Err(stop!(Exit::Error, "the publication exists"));
            }
            Step::CreatePublication => postgres.publish(),
            Step::Prepare => self.publication = publication(world)?,
            Step::Request(requests) => {
                let since = first_row(&requests[0]);
                self.excuse(world, since);
                world.postgres.request_rows(since);
                world.announce_request();
            }
            Step::MarkCreating(requests) | Step::MarkRecovering(requests, _) => {
                self.mark_creating(world, requests.as_deref());
            }
            Step::DropSlot => {
                postgres.drop_slot();
                if postgres.is_there() {
                    return Ok(Then::Wait);
                }
            }
            Step::CreateSlot => {
                postgres.write_horizon();
                self.created = Some(postgres.create_slot());
            }
            Step::RecordReady(kept) => {
                self.check_publication(world)?;
                let at = kept.or(self.created).expect("a slot");
                let gap = world.postgres.made(at, self.publication, clock);
                world.excuse_gap(gap);
            }
            Step::Resume { requests, .. } => {
                self.publication = self.planned;
                self.check_publication(world)?;
                let installed = &mut world.postgres.disk.installed;
                installed.recorded = self.planned;
                if first_row(&requests[0]) == 0 {
                    installed.covered = Some(0);
                }
            }
            Step::Keep {
                at,
                requests,
                backfills_twice,
            } => {
                self.publication = self.planned;
                self.check_publication(world)?;
                if world.postgres.facts(clock).confirmed() > Some(*at) {
                    return Err(stop!(Exit::Slot, "the slot has advanced meanwhile"));
                }
                self.mark_creating(world, Some(requests));
                let gap = world.postgres.made(*at, self.publication, clock);
                world.excuse_gap(gap);
                world.postgres.disk.again =
                    requests.first().filter(|_| *backfills_twice).map(first_row);
                if requests.is_empty() {
                    world.postgres.repeat_kept();
                }
                if self.gives_up_order {
                    crate::excuses::ONLY_COPY.count();
                    world.kafka.borrow_mut().overtaken.extend(self.without_row);
                }
                if requests.is_empty() || (self.gives_up_order && *backfills_twice) {
                    world.excuse_missed(world.postgres.first_event(*at), requests.is_empty());
                }
            }
        }
        self.left.pop_front();
        Ok(Then::Next)
    }

    fn check_publication(&self, world: &World) -> Result<(), Stop> {
        if publication(world)? == self.publication {
            return Ok(());
        }
        Err(stop!(Exit::Slot, "the publication was changed meanwhile"))
    }

    fn mark_creating(&self, world: &mut World, requests: Option<&[BackfillRequest]>) {
        let rows = match requests {
            None => Rows::Unchanged,
            Some([]) => Rows::None,
            Some([request, ..]) => Rows::Since(first_row(request)),
        };
        world.postgres.creating(rows, world.clock);
        if let Rows::Since(since) = rows {
            world
                .postgres
                .disk
                .request
                .as_mut()
                .expect("a request")
                .without_row = self.without_row;
            self.excuse(world, since);
        }
    }

    fn excuse(&self, world: &mut World, since: usize) {
        let Some(Choice { is_forced, removed }) = self.choice else {
            return;
        };
        if is_forced || world.postgres.disk.removed.len() != removed {
            world.excuse_old_rows(since);
        }
    }
}

/// A transaction has the number of its first event here, and an event's time is its number in seconds.
pub fn first_row(request: &BackfillRequest) -> usize {
    let time = request.since.time.map(|time| time.as_second() as u64);
    time.into_iter()
        .chain(request.since.transaction)
        .min()
        .unwrap_or(0) as usize
}

/// Its fingerprint, if it covers the table.
fn publication(world: &World) -> Result<u32, Stop> {
    let facts = world.postgres.facts(world.clock);
    if facts.publication.is_none() {
        return Err(stop!(Exit::Error, "the publication was dropped meanwhile"));
    }
    covers(&facts, &NAMES)?;
    Ok(world.postgres.disk.installed.publication)
}
