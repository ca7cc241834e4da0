//! The examples, alerts and dashboard that the manual offers.

pub mod alerts;
mod correction;
mod erasure;
pub mod examples;
mod guide;
mod history;
mod idle_timeout;
pub mod incidents;
mod rebuild;
mod relay;
pub mod resources;
mod scheduled_audit;
mod tenants;
mod testing;
mod tutorial;
