//! `walpost recover`.

use walpost::{
    base::error::Exit,
    core::wal::position::Lsn,
    stop,
    tools::slot::plan::recover::{Marks, Rows, gap, plan, requests},
};

use super::{
    steps::{Steps, first_row},
    *,
};
use crate::postgres::NAMES;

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
    Plan { flag: Flag, force: bool },
    Apply(Steps),
}

impl Default for Recover {
    fn default() -> Self {
        let (flag, force) = (Flag::None, false);
        Recover::Plan { flag, force }
    }
}

impl Recover {
    pub fn any(dice: &mut Dice) -> Self {
        let since = Flag::Since(dice.below(5000) as u64);
        let flag = dice.pick(&[Flag::None, since, since, Flag::All, Flag::AcceptGap]);
        let force = dice.one_in(4);
        Recover::Plan { flag, force }
    }
}

impl Command for Recover {
    fn takes_lock(&self) -> bool {
        true
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let (flag, force) = match self {
            Recover::Plan { flag, force } => (*flag, *force),
            Recover::Apply(steps) => return steps.step(world),
        };
        let postgres = &world.postgres;
        let facts = postgres.facts(world.clock);
        let gap = gap(&facts, &NAMES)?;
        let stands = facts.confirmed().unwrap_or(Lsn::ZERO);
        let known = gap.map_or(stands, |gap| gap.position).bytes();
        let rows = match flag {
            Flag::None => Rows::OfGap,
            Flag::All => Rows::All,
            Flag::Since(back) => Rows::SincePosition(Lsn::new(known.saturating_sub(back))),
            Flag::AcceptGap => Rows::None,
        };
        if gap.is_none() && !rows.are_chosen() {
            return Ok(Then::Done);
        }
        let marks = Marks {
            start: postgres.mark(Marks::start_position(gap, rows)),
            passed: postgres.mark(stands),
        };
        let Some(requests) = requests(&facts, &NAMES, rows, (gap, &marks)) else {
            return Err(stop!(Exit::Usage, "there is no mark"));
        };
        let survey = postgres.survey(first_row(&requests[0]));
        let plan = plan(
            &facts,
            &NAMES,
            rows,
            (gap, &marks, requests),
            (&survey, Vec::new()),
        )?;
        *self = Recover::Apply(Steps::admit(world, plan, rows.are_chosen(), force)?);
        Ok(Then::Next)
    }
}
