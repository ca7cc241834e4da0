//! `walpost recover`: the model gathers the evidence, and `src/tools/recover/decide` decides.

use jiff::Timestamp;
use walpost::{
    core::wal::position::Lsn,
    postgres::slot::position::lost_position,
    tools::recover::decide::{
        Case, Choice,
        damage::{self, Damage},
        evidence::Evidence,
        range::{self, DatedHorizon, HorizonKey, Horizons},
        repair,
    },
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
        let damage = damage::assess(&facts, &NAMES)?;
        let stands = facts.confirmed().unwrap_or(Lsn::ZERO);
        let known = if damage == Damage::Healthy {
            stands
        } else {
            lost_position(&facts)
        };
        let choice = match flag {
            Flag::None => Choice::Gap,
            Flag::All => Choice::AllRows,
            Flag::Since(back) => {
                Choice::SincePosition(Lsn::new(known.bytes().saturating_sub(back)))
            }
            Flag::AcceptGap => Choice::AcceptGap,
            Flag::FirstChoice => {
                Choice::SinceTime(Timestamp::constant(postgres.first_choice() as i64, 0))
            }
        };
        let case = Case {
            facts: &facts,
            names: &NAMES,
            damage,
            choice,
        };
        if !case.needs_repair() {
            return Ok(Then::Done);
        }
        let horizon = range::horizon_to_find(case).and_then(|key| match key {
            HorizonKey::Gap => postgres.horizon(known),
            HorizonKey::Position(lsn) => postgres.horizon(lsn),
            HorizonKey::Transaction(xid) => postgres.horizon_of_transaction(xid),
        });
        let horizons = Horizons {
            of_backfill: horizon.map(|horizon| DatedHorizon {
                time_before: horizon.at,
                horizon,
            }),
            passed_by_slot: postgres.horizon(stands),
            continued_tables: Vec::new(),
        };
        let Some(requests) = range::requests(case, &horizons) else {
            if !case.has_gap() || flag != Flag::None {
                return Ok(Then::Done);
            }
            let (flag, force) = (Flag::FirstChoice, world.dice.one_in(4));
            *self = Recover::Plan { flag, force };
            return Ok(Then::Next);
        };
        let first = first_row(&requests[0]);
        let mut survey = postgres.survey(first);
        survey
            .old_rows
            .retain(|_| range::may_reach_before_slot(case, &requests[0]));
        let mut evidence = Evidence {
            horizons,
            requests,
            survey,
            ..Evidence::default()
        };
        let mut without_row = None;
        if let Damage::Moved { at } | Damage::Suspect { at } = damage {
            let has_only_copy = choice == Choice::AcceptGap || world.dice.one_in(2);
            let since = case.compares_slot_with_tables().then_some(first);
            evidence.slot = postgres.inspect(at, has_only_copy, since);
            without_row = postgres.first_streamed(at).filter(|_| has_only_copy);
        }
        let plan = repair::decide(case, &evidence)?.plan;
        let steps = Steps::admit(world, plan, choice.names_a_start(), force)?;
        *self = Recover::Apply(steps.without_row(without_row));
        Ok(Then::Next)
    }
}
