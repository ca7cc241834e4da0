//! The promises, kept on a real PostgreSQL and a real Kafka by the real binary.
//!
//! The servers are those of `scripts/services up`; `harness` tells how they are found. A test whose
//! name ends in `_on_every_version` looks at what differs between PostgreSQL's major versions, and
//! runs on all of them.

#[path = "../checker/mod.rs"]
pub mod checker;
mod harness;

mod commands;
mod consume;
mod dead_letters;
mod delayed;
mod delivery;
mod manual;
mod records;
mod servers;
mod sinks;
mod slot;
mod torture;
