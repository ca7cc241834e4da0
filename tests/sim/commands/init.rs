//! `walpost init`.

use walpost::tools::slot::plan::init::{Options, plan};

use super::{steps::Steps, *};
use crate::postgres::NAMES;

#[derive(Debug)]
pub enum Init {
    Plan(Options),
    Apply(Steps),
}

impl Init {
    pub fn new(include_existing: bool, force: bool) -> Self {
        Init::Plan(Options {
            include_existing,
            force,
            ..Options::default()
        })
    }
}

impl Command for Init {
    fn takes_lock(&self) -> bool {
        true
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let options = match self {
            Init::Plan(options) => options,
            Init::Apply(steps) => return steps.step(world),
        };
        let (facts, survey) = (world.postgres.facts(world.clock), world.postgres.survey(0));
        let plan = plan(&facts, &NAMES, options, (&survey, None))?;
        *self = Init::Apply(Steps::admit(world, plan, true, options.force)?);
        Ok(Then::Next)
    }
}
