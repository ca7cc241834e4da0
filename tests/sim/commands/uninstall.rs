//! `walpost uninstall`. It drops what its first look found.

use std::collections::VecDeque;

use walpost::{
    base::error::Exit,
    stop,
    tools::slot::plan::{
        CostKind,
        uninstall::{Backlog, Options, Step, WaitingRows, plan, possible},
    },
};

use super::*;
use crate::postgres::NAMES;

#[derive(Debug)]
pub enum Uninstall {
    Plan { force: bool },
    Apply(VecDeque<Step>),
}

impl Command for Uninstall {
    fn takes_lock(&self) -> bool {
        true
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let postgres = &mut world.postgres;
        let has_publication = postgres.disk.installed.has_publication;
        let left = match self {
            Uninstall::Apply(left) => left,
            Uninstall::Plan { force } => {
                let (facts, options) = (postgres.facts(world.clock), Options::default());
                possible(&facts, &NAMES, options)?;
                let waiting = postgres.events_in_slot().map(|rows| WaitingRows {
                    rows,
                    deleted: Some(0),
                    ..WaitingRows::default()
                });
                let backlog = Backlog {
                    is_decoded: waiting.is_some(),
                    tables: Vec::from_iter(waiting),
                    ..Backlog::default()
                };
                let known = (&postgres.survey(postgres.disk.events), &backlog);
                let plan = plan(&facts, &NAMES, (options, has_publication), known);
                plan.admit(*force)?;
                let is_said = plan.costs.iter().any(|cost| cost.kind == CostKind::Events);
                if !is_said && postgres.is_sound() {
                    let lost = (0..postgres.disk.events).find(|event| world.is_missing(*event));
                    let text = lost.map(|event| {
                        format!("uninstalled: event {event} stays unpublished in silence")
                    });
                    world.fault = world.fault.take().or(text);
                }
                *self = Uninstall::Apply(plan.steps.into());
                return Ok(Then::Next);
            }
        };
        match left.pop_front() {
            None => return Ok(Then::Done),
            Some(Step::DropSlot) => {
                postgres.drop_slot();
                if postgres.is_there() {
                    return Err(stop!(Exit::Slot, "the slot is read; nothing was dropped"));
                }
            }
            Some(Step::DropPublication) if !has_publication => {
                return Err(stop!(Exit::Error, "the publication does not exist"));
            }
            Some(Step::DropPublication) => postgres.drop_publication(world.clock),
            Some(Step::RemoveRow) => postgres.remove(),
            Some(Step::DropSchema) => unreachable!("without --drop-schema"),
        }
        Ok(Then::Next)
    }
}
