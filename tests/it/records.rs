//! What a row becomes.

pub mod formats;
pub mod giant;
pub mod mapping;
pub mod messages;
pub mod parity;
pub mod random_rows;
#[cfg(feature = "schemas")]
mod schemas;
pub mod table_changes;
mod topics;
pub mod types;
pub mod values;
