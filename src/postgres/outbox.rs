//! Reads the outbox tables themselves, and removes their published rows.

pub(crate) mod around;
pub(crate) mod audited;
pub(crate) mod backdated;
pub(crate) mod cleanup;
pub(crate) mod column;
pub(crate) mod columns;
pub(crate) mod contents;
pub(crate) mod copy;
pub(crate) mod delayed;
pub(crate) mod event_ids;
pub(crate) mod insert_order;
pub(crate) mod keyed;
mod long_read;
pub(crate) mod order_by;
pub(crate) mod partitions;
pub(crate) mod presence;
pub(crate) mod ranges;
pub(crate) mod read;
pub mod read_only;
pub(crate) mod reader;
pub(crate) mod relay_values;
pub(crate) mod search;
pub(crate) mod selection;
pub(crate) mod sent;
pub(crate) mod stream_schema;
pub(crate) mod table;
pub mod unpublished;
