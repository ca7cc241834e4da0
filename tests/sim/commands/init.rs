//! `walpost init`, as `Init::go` of `src/commands/init.rs`.

use walpost::postgres::slot::health::health;

use super::{new_slot::NewSlot, *};
use crate::postgres::{NAMES, Rows};

#[derive(Debug)]
pub enum Init {
    Look { includes_existing: bool },
    Request,
    Slot(NewSlot),
}

impl Init {
    pub fn new(includes_existing: bool) -> Self {
        Init::Look { includes_existing }
    }
}

impl Command for Init {
    fn takes_lock(&self) -> bool {
        true
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        *self = match self {
            Init::Look { includes_existing } => {
                let facts = world.postgres.facts(world.clock);
                let rows = match includes_existing {
                    true => Rows::Since(0),
                    false => Rows::Unchanged,
                };
                if facts.record.as_ref().is_none_or(|r| r.state != "ready") {
                    Init::Slot(NewSlot::new(&facts, rows, true)?)
                } else {
                    health(&facts, &NAMES)?;
                    if !*includes_existing {
                        return Ok(Then::Done);
                    }
                    Init::Request
                }
            }
            Init::Request => {
                world.request(0);
                return Ok(Then::Done);
            }
            Init::Slot(slot) => return slot.step(world),
        };
        Ok(Then::Next)
    }
}
