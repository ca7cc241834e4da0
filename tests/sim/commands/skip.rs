//! `walpost skip`, from the moment at which it has the slot's lock.

use std::collections::VecDeque;

use walpost::{
    base::error::Exit,
    core::wal::position::Lsn,
    stop,
    tools::slot::plan::{
        Survey,
        skip::{Step, plan},
    },
};

use super::*;
use crate::postgres::NAMES;

#[derive(Debug)]
pub struct Skip {
    /// `None` until it is planned.
    left: Option<VecDeque<Step>>,
    at: u64,
    pid: i32,
}

impl Skip {
    /// The lock is free.
    pub fn new(world: &mut World, at: u64) -> Self {
        let pid = world.postgres.connect(world.clock);
        assert!(world.postgres.try_lock(pid), "the lock is taken");
        let left = None;
        Skip { left, at, pid }
    }
}

impl Command for Skip {
    fn session(&self) -> Option<i32> {
        Some(self.pid)
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let postgres = &mut world.postgres;
        postgres.ping(self.pid, world.clock);
        let Some(left) = &mut self.left else {
            // The transaction has no event, and so no dead letter.
            let (facts, survey) = (postgres.facts(world.clock), Survey::default());
            let plan = plan(&facts, &NAMES, Lsn::new(self.at), &survey)?;
            plan.admit(false)?;
            self.left = Some(plan.steps.into());
            return Ok(Then::Next);
        };
        let is_before = postgres.has_slot && postgres.confirmed.bytes() <= self.at;
        match left[0] {
            Step::Prove | Step::Advance if !is_before => {
                return Err(stop!(Exit::Error, "the slot is gone, or after it"));
            }
            Step::Prove | Step::Advance if postgres.is_read() => return Ok(Then::Wait),
            Step::Prove => {}
            Step::Record => postgres.record_skip(self.at),
            Step::Advance => postgres.advance_past(self.at),
        }
        left.pop_front();
        Ok(if left.is_empty() {
            Then::Done
        } else {
            Then::Next
        })
    }
}
