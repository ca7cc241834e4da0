//! `init`, `skip` and `uninstall`, and what they share with [`recover`](super::recover): plan, then apply.
//!
//! Each reads facts, has a function of [`plan`] turn them into steps and what those would give up,
//! says that, and only then changes anything. The simulator runs the same plans.

pub(super) mod apply;
pub(super) mod deletes;
mod follow_backfill;
mod from_slot;
mod init;
mod new_publication;
pub mod plan;
mod setup;
mod skip;
pub(super) mod stranded;
pub(super) mod survey;
mod uninstall;
mod unsent;

pub(crate) use self::follow_backfill::follow_backfill;
pub use self::{
    init::{Report, init},
    setup::{Setup, can_create_slot, check_server, warn_all},
    skip::skip,
    uninstall::Uninstall,
};

/// Prints a line for the operator.
pub type Say = fn(&str) -> anyhow::Result<()>;
