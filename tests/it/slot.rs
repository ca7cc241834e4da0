//! The slot, its publication and its bookkeeping.

pub mod advice;
mod auto_recover;
pub mod backups;
mod brief_gaps;
mod failover_checks;
mod floor;
mod foreseen;
pub mod halted;
pub mod health;
pub mod horizons;
pub mod kills;
pub mod life_cycle;
mod outage;
pub mod ownership;
mod relay;
pub mod retained_wal;
pub mod server_changes;
pub mod standbys;
pub mod transitions;
mod undone;
pub mod uninstall;
pub mod upgrade;
