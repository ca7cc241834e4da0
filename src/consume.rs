//! `walpost consume`: the effect of each event of a topic happens once.
//!
//! The [`launcher`] starts a [`supervisor`] for each topic of each [`subscription`]; all below it has one topic.
//!
//! [`driver`] is a member of the group in Kafka. Each partition that it is given has an [`owner`], who takes it over in the
//! database, reads from the position there, and applies its records over one of the connections of the [`pool`]. What is
//! applied when is decided in [`mod@core`], and nowhere else. A RabbitMQ [`queue`] has a driver of its own, and one owner.

pub(crate) mod check;
pub(crate) mod consumer;
pub mod core;
pub(crate) mod event;
pub(crate) mod handler;
pub(crate) mod process;
pub(crate) mod source;
pub mod status;
pub(crate) mod store;
pub(crate) mod worker;
