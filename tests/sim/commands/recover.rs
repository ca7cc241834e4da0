//! `walpost recover`, as `src/commands/recover.rs` and `recover/gap.rs`.

use walpost::{
    core::wal::position::Lsn,
    error::Exit,
    postgres::{
        outbox::gap::lost_position,
        slot::{
            facts::SlotFacts,
            health::{health, initialised, publication, unfinished, unmoved},
            publication::covers,
        },
    },
    stop,
};

use super::{new_slot::NewSlot, *};
use crate::postgres::{NAMES, Rows};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    None,
    All,
    /// `--since`, as a distance in bytes before the known position. A later position would give events up.
    Since(u64),
    AcceptGap,
}

#[derive(Debug)]
pub enum Recover {
    Look(Flag),
    Request(usize),
    Slot(NewSlot),
}

impl Default for Recover {
    fn default() -> Self {
        Recover::Look(Flag::None)
    }
}

impl Recover {
    pub fn any(dice: &mut Dice) -> Self {
        let since = Flag::Since(dice.below(5000) as u64);
        Recover::Look(dice.pick(&[Flag::None, since, since, Flag::All, Flag::AcceptGap]))
    }
}

impl Command for Recover {
    fn takes_lock(&self) -> bool {
        true
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let flag = match self {
            Recover::Look(flag) => *flag,
            Recover::Request(since) => {
                world.request(*since);
                return Ok(Then::Done);
            }
            Recover::Slot(slot) => return slot.step(world),
        };
        let postgres = &world.postgres;
        let facts = postgres.facts(world.clock);
        let gap = gap(&facts)?;
        let known = gap.or(facts.confirmed()).unwrap_or(Lsn::ZERO);
        let begun = postgres.disk.request.map(|request| request.since);
        let since = match flag {
            Flag::None | Flag::AcceptGap if gap.is_none() => return Ok(Then::Done),
            Flag::None | Flag::AcceptGap => begun.unwrap_or_else(|| postgres.since(gap)),
            Flag::All => 0,
            Flag::Since(back) => postgres.since(Some(Lsn::new(known.bytes().saturating_sub(back)))),
        };
        let since = since.min(begun.unwrap_or(since));
        let rows = match flag {
            Flag::AcceptGap => Rows::None,
            _ => Rows::Since(since),
        };
        *self = match gap {
            Some(_) => Recover::Slot(NewSlot::new(&facts, rows, flag != Flag::None)?),
            None => Recover::Request(since),
        };
        Ok(Then::Next)
    }
}

/// The lost position; `None`: the slot is fine.
fn gap(facts: &SlotFacts) -> Result<Option<Lsn>, Stop> {
    let Some(record) = &facts.record else {
        return initialised(facts, &NAMES).map(|_| None);
    };
    if record.state == "ready" {
        if health(facts, &NAMES).and(unmoved(facts, &NAMES)).is_ok() {
            return Ok(None);
        }
    } else if facts.to_publish().is_none() {
        unfinished(record, &NAMES.slot)?;
    }
    publication(facts, &NAMES)?;
    covers(facts, &NAMES)?;
    if facts.slot.as_ref().is_some_and(|slot| slot.active) {
        return Err(stop!(Exit::Slot, "the slot is read"));
    }
    Ok(Some(lost_position(facts, record)))
}
