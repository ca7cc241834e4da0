//! The consumer's tables.

pub mod cleanup;
pub mod client;
pub mod connection;
pub mod dead_letters;
pub mod deadlocks;
pub mod first_start;
pub mod inbox;
pub mod pool;
pub mod queue_gap;
pub mod scope;
pub mod statement;
pub mod statements;
pub mod versions;
