//! Step 2: decides what the evidence proves. No I/O, and no wording.
//!
//! [`verdict`] decides for one event. [`comparison`] matches many rows with their records, and so
//! prepares the evidence of each. Where the evidence cannot show a fault for certain, there is none.
//!
//! For a consumer, [`sightings`] and `consume/core/effect.rs` have these two parts.

pub mod comparison;
pub mod content;
mod edges;
pub mod event;
pub mod fault;
pub mod findings;
mod id_index;
pub mod key_order;
mod order;
pub mod record;
mod relation;
mod removal;
mod rows;
pub mod sightings;
pub mod undone;
pub mod verdict;
