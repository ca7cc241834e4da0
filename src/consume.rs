//! `walpost consume`: the effect of each event of a topic happens once.
//!
//! The [`launcher`] starts a [`supervisor`] for each topic of each [`subscription`]; all below it has one topic.
//!
//! [`driver`] is a member of the group in Kafka. Each partition that it is given has an [`owner`], who takes it over in the
//! database, reads from the position there, and applies its records over one of the connections of the [`pool`]. What is
//! applied when is decided in [`mod@core`], and nowhere else. A RabbitMQ [`queue`] has a driver of its own, and one owner.

pub mod attribute;
pub mod call_stats;
pub mod check;
pub mod cleanup;
pub mod consumer;
mod contact;
pub mod core;
pub mod database;
mod deadlocks;
pub mod decoder;
pub mod driver;
pub mod feed;
mod first_start;
pub mod group;
pub mod guard;
pub mod launcher;
mod owner;
pub mod pool;
pub mod progress;
pub mod queue;
pub mod queue_gap;
pub mod rate_limit;
pub mod receiver;
pub mod records;
pub mod roster;
pub mod start;
pub mod subscription;
pub mod supervisor;
