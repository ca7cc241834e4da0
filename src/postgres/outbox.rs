//! Reads the outbox tables themselves, and removes their published rows.

pub(crate) mod around;
pub(crate) mod audited;
pub(crate) mod cleanup;
pub(crate) mod column;
pub(crate) mod columns;
pub(crate) mod contents;
pub(crate) mod copy;
pub(crate) mod delayed;
pub(crate) mod deleted;
pub(crate) mod event_ids;
pub(crate) mod extent;
pub(crate) mod gap;
mod keyed;
pub mod old_rows;
pub(crate) mod order_by;
pub(crate) mod presence;
pub(crate) mod ranges;
pub mod read_only;
pub(crate) mod reader;
pub(crate) mod replaced;
pub(crate) mod rewritten;
pub(crate) mod selection;
pub(crate) mod sequence_gaps;
pub(crate) mod slices;
pub(crate) mod stream_schema;
pub(crate) mod table;
