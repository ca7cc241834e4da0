//! The examples, alerts and dashboard that the manual offers.

pub mod alerts;
pub mod examples;
mod tenants;
mod testing;
mod tutorial;
