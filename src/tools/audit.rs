//! Where events are: [`find`] follows one, and [`table`] compares a table with its topics. Both only read.
//!
//! Both call an event missing only with a proof, and take their evidence in this order:
//!
//! 1. A temporary copy of the slot, at position C ([`slot_proof`]).
//! 2. The dead letters. What the publisher had confirmed at C has one, or is in its topic by now.
//! 3. The topics, up to their present ends.
//!
//! A row that has neither a dead letter nor a record waits if it comes out of the copy. Otherwise it was confirmed, and is
//! missing unless Kafka may have removed its record, which [`evidence`] decides for both. Nothing is decided by waiting.
//!
//! [`repeat`] tells what publishing rows again would do to a compacted topic.

pub mod book;
pub mod evidence;
pub mod find;
mod identity;
mod intake;
mod letters;
pub mod repeat;
pub mod report;
mod rows;
pub mod rules;
mod scope;
pub mod slot_copy;
mod slot_proof;
pub mod table;
mod topics;
mod values;

pub use self::identity::{RESEND_IS_LATE, Repair};
