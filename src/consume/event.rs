//! The event in a record.

pub mod attribute;
pub mod decoder;
