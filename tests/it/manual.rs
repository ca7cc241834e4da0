//! The examples, alerts and dashboard that the manual offers.

pub mod alerts;
mod correction;
mod erasure;
pub mod examples;
pub mod incidents;
pub mod resources;
mod tenants;
mod testing;
mod tutorial;
