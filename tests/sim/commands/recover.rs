//! `walpost recover`.

use jiff::Timestamp;
use walpost::{
    core::wal::position::Lsn,
    tools::slot::plan::recover::{Marks, Rows, gap, plan, reaches_back, requests},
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
    /// What it offers first when it has to ask.
    FirstChoice,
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
            Flag::FirstChoice => {
                Rows::SinceTime(Timestamp::constant(postgres.first_choice() as i64, 0))
            }
        };
        if gap.is_none() && !rows.are_chosen() {
            return Ok(Then::Done);
        }
        let marks = Marks {
            start: match rows {
                Rows::SincePosition(position) => postgres.mark(position),
                _ => gap.and_then(|gap| postgres.mark(gap.position)),
            },
            gap_start: None,
            passed: postgres.mark(stands),
            continued: Vec::new(),
        };
        let Some(requests) = requests(&facts, &NAMES, rows, (gap, &marks)) else {
            if gap.is_none() || flag != Flag::None {
                return Ok(Then::Done);
            }
            let (flag, force) = (Flag::FirstChoice, world.dice.one_in(4));
            *self = Recover::Plan { flag, force };
            return Ok(Then::Next);
        };
        let mut survey = postgres.survey(first_row(&requests[0]));
        survey
            .old_rows
            .retain(|_| reaches_back(&facts, rows, &requests[0]));
        let mut without_row = None;
        if let Some(gap) = gap
            && let Some(at) = gap.valid_from
        {
            let has_only_copy = rows == Rows::None || world.dice.one_in(2);
            let since = (rows != Rows::None && !gap.is_intact).then(|| first_row(&requests[0]));
            survey.inspection = postgres.inspect(at, has_only_copy, since);
            without_row = postgres.first_streamed(at).filter(|_| has_only_copy);
        }
        let plan = plan(
            &facts,
            &NAMES,
            rows,
            (gap, &marks, requests),
            (&survey, Vec::new()),
        )?;
        *self = Recover::Apply(
            Steps::admit(world, plan, rows.are_chosen(), force)?.without_row(without_row),
        );
        Ok(Then::Next)
    }
}
