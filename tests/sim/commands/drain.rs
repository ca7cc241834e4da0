//! `walpost drain`. It has no timeout here: it must end in the quiet hour at the latest.

use walpost::{
    core::wal::position::Lsn,
    tools::slot::plan::drain::{is_drained, may_wait},
};

use super::*;
use crate::postgres::{Change, NAMES};

#[derive(Debug, Default)]
pub enum Drain {
    #[default]
    Begin,
    /// `events`: the number of events committed when it began.
    Look { target: Lsn, events: usize },
}

impl Command for Drain {
    fn only_watches(&self) -> bool {
        true
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let postgres = &mut world.postgres;
        let facts = postgres.facts(world.clock);
        may_wait(&facts, &NAMES)?;
        let Drain::Look { target, events } = *self else {
            // Its message, which is no event.
            postgres.commit(world.clock, &[Change::Other], 0);
            let (target, events) = (Lsn::new(postgres.disk.end), postgres.disk.events);
            *self = Drain::Look { target, events };
            return Ok(Then::Next);
        };
        let drained = is_drained(&facts, &NAMES, target);
        if let (Err(stop), None) = (&drained, postgres.ruin) {
            world.fault.get_or_insert(format!("ended: drain: {stop}"));
        }
        if !drained? {
            return Ok(Then::Wait);
        }
        if let Some(event) = (0..events).find(|event| world.is_missing(*event)) {
            let text = format!("drained: event {event} is neither in Kafka nor a dead letter");
            world.fault.get_or_insert(text);
        }
        Ok(Then::Done)
    }
}
