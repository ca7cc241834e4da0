//! `init`, `recover`, `skip` and `uninstall`: plan, then apply.
//!
//! Each reads facts, has a function of [`plan`] turn them into steps and what those would give up,
//! says that, and only then changes anything. The simulator runs the same plans.

mod from_slot;
mod gap_report;
mod init;
mod new_publication;
pub mod plan;
mod recover;
mod setup;
mod skip;
mod stranded;
mod survey;
mod uninstall;

pub use self::{
    gap_report::{GapReport, named},
    init::{Report, init},
    recover::recover,
    setup::{Setup, can_create_slot},
    skip::skip,
    uninstall::Uninstall,
};

/// Prints a line for the operator.
pub type Say = fn(&str) -> anyhow::Result<()>;
