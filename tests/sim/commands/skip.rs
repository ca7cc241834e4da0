//! `walpost skip`, as `src/commands/skip.rs`, from the moment at which it has the slot's lock.

use walpost::{error::Exit, stop};

use super::*;

#[derive(Debug)]
enum Next {
    Prove,
    Record,
    Advance,
}

#[derive(Debug)]
pub struct Skip {
    next: Next,
    at: u64,
    pid: i32,
}

impl Skip {
    /// The lock is free.
    pub fn new(world: &mut World, at: u64) -> Self {
        let pid = world.postgres.connect(world.clock);
        assert!(world.postgres.try_lock(pid), "the lock is taken");
        let next = Next::Prove;
        Skip { next, at, pid }
    }
}

impl Command for Skip {
    fn session(&self) -> Option<i32> {
        Some(self.pid)
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let postgres = &mut world.postgres;
        postgres.ping(self.pid, world.clock);
        let is_before = postgres.has_slot && postgres.confirmed.bytes() <= self.at;
        self.next = match self.next {
            Next::Prove | Next::Advance if !is_before => {
                return Err(stop!(Exit::Error, "the slot is gone, or after it"));
            }
            Next::Prove | Next::Advance if postgres.is_read() => return Ok(Then::Wait),
            Next::Prove => Next::Record,
            Next::Record => {
                postgres.record_skip(self.at);
                Next::Advance
            }
            Next::Advance => {
                postgres.advance_past(self.at);
                return Ok(Then::Done);
            }
        };
        Ok(Then::Next)
    }
}
