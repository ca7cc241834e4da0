//! `walpost consume`: the effect of each event of a topic happens once.
//!
//! [`driver`] is a member of the group in Kafka. Each partition that it is given has an [`owner`], who takes it over in the
//! database, reads from the position there, and applies its records over one of the connections of the [`pool`]. What is
//! applied when is decided in [`mod@core`], and nowhere else.

pub mod attribute;
pub mod check;
pub mod cleanup;
pub mod consumer;
pub mod core;
pub mod database;
mod deadlocks;
pub mod driver;
pub mod group;
pub mod guard;
mod owner;
pub mod pool;
pub mod progress;
pub mod rate_limit;
pub mod receiver;
mod records;
pub mod start;
pub mod supervisor;
pub mod topic_reader;
