//! `walpost uninstall`, as `src/commands/uninstall.rs`. It drops what its first look found.

use walpost::{error::Exit, stop};

use super::*;

#[derive(Debug)]
pub enum Statement {
    DropSlot,
    /// The slot is gone, or somebody has begun to read it.
    LookAgain,
    DropPublication,
    RemoveRow,
}

#[derive(Debug, Default)]
pub enum Uninstall {
    #[default]
    Look,
    /// The last one is next.
    Plan(Vec<Statement>),
}

impl Command for Uninstall {
    fn takes_lock(&self) -> bool {
        true
    }

    fn step(&mut self, world: &mut World) -> Result<Then, Stop> {
        let postgres = &mut world.postgres;
        let installed = &postgres.disk.installed;
        let held = || Err(stop!(Exit::Slot, "the slot is read; nothing was dropped"));
        let Uninstall::Plan(plan) = self else {
            if postgres.is_there() && postgres.is_read() {
                return held();
            }
            let plan = [
                (installed.row != Row::None).then_some(Statement::RemoveRow),
                installed
                    .has_publication
                    .then_some(Statement::DropPublication),
                postgres.is_there().then_some(Statement::LookAgain),
                postgres.is_there().then_some(Statement::DropSlot),
            ];
            *self = Uninstall::Plan(plan.into_iter().flatten().collect());
            return Ok(Then::Next);
        };
        match plan.pop() {
            Some(Statement::DropSlot) => postgres.drop_slot(),
            Some(Statement::LookAgain) if postgres.is_there() => return held(),
            Some(Statement::DropPublication) if !installed.has_publication => {
                return Err(stop!(Exit::Error, "the publication does not exist"));
            }
            Some(Statement::DropPublication) => postgres.drop_publication(world.clock),
            Some(Statement::RemoveRow) => postgres.remove(),
            Some(Statement::LookAgain) | None => {}
        }
        Ok(match plan.is_empty() {
            true => Then::Done,
            false => Then::Next,
        })
    }
}
