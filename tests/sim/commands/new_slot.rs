//! What `init` and `recover` share: `Init::new_slot` of `src/commands/init.rs`, and `init/slot.rs`.

use walpost::{
    core::wal::position::Lsn,
    error::Exit,
    postgres::slot::{facts::SlotFacts, publication::covers},
    stop,
};

use super::*;
use crate::postgres::{NAMES, Rows};

#[derive(Clone, Copy, Debug)]
enum Next {
    CreatePublication,
    Look,
    /// Before a slot that is taken over.
    Request(Lsn),
    Creating,
    DropOld,
    Horizon,
    CreateSlot,
    LookAgain(Lsn),
    Made(Lsn),
}

pub struct NewSlot {
    next: Next,
    rows: Rows,
    /// The operator chose the rows, not a lost position.
    are_chosen: bool,
    had_slot: bool,
    /// Where a slot stands that was there without our row.
    adopted: Option<Lsn>,
    publication: u32,
}

impl Debug for NewSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}, rows: {:?}", self.next, self.rows)
    }
}

impl NewSlot {
    pub fn new(facts: &SlotFacts, rows: Rows, are_chosen: bool) -> Result<Self, Stop> {
        let adopted = facts.slot.as_ref().filter(|_| facts.record.is_none());
        if let Some(slot) = adopted
            && (slot.active
                || facts.publication.is_none()
                || slot.wal_status.as_deref() == Some("lost"))
        {
            return Err(stop!(Exit::Slot, "the slot cannot be taken over"));
        }
        covers(facts, &NAMES)?;
        Ok(NewSlot {
            next: match facts.publication {
                Some(_) => Next::Look,
                None => Next::CreatePublication,
            },
            rows,
            are_chosen,
            had_slot: facts.slot.is_some(),
            adopted: adopted.and_then(|slot| slot.confirmed_flush_lsn),
            publication: 0,
        })
    }

    pub(super) fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let (clock, postgres) = (world.clock, &mut world.postgres);
        self.next = match self.next {
            Next::CreatePublication if postgres.disk.installed.has_publication => {
                return Err(stop!(Exit::Error, "the publication exists"));
            }
            Next::CreatePublication => {
                postgres.publish();
                Next::Look
            }
            Next::Look => {
                self.publication = publication(world)?;
                self.adopted.map_or(Next::Creating, Next::Request)
            }
            Next::Request(at) => {
                if let Rows::Since(since) = self.rows {
                    world.request(since);
                }
                Next::LookAgain(at)
            }
            Next::Creating => {
                postgres.creating(self.rows, clock);
                if let (Rows::Since(since), true) = (self.rows, self.are_chosen) {
                    world.excuse_request(since);
                }
                match self.had_slot {
                    true => Next::DropOld,
                    false => Next::Horizon,
                }
            }
            Next::DropOld => {
                postgres.drop_slot();
                if postgres.is_there() {
                    return Ok(Then::Wait);
                }
                Next::Horizon
            }
            Next::Horizon => {
                postgres.write_horizon();
                Next::CreateSlot
            }
            Next::CreateSlot => Next::LookAgain(postgres.create_slot()),
            Next::LookAgain(at) => {
                if publication(world)? != self.publication {
                    return Err(stop!(Exit::Slot, "the publication was changed meanwhile"));
                }
                Next::Made(at)
            }
            Next::Made(at) => {
                let gap = postgres.made(at, self.publication, clock);
                world.excuse_gap(gap);
                return Ok(Then::Done);
            }
        };
        Ok(Then::Next)
    }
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

impl World {
    /// Rows that an operator chose, beside a slot that stays.
    pub(super) fn request(&mut self, since: usize) {
        self.excuse_request(since);
        self.postgres.request_rows(since);
        self.announce_request();
    }
}
