//! Reads the outbox tables themselves, and removes their published rows.

pub mod around;
pub mod audited;
pub mod cleanup;
pub mod column;
pub mod columns;
pub mod copy;
pub mod delayed;
pub mod deleted;
pub mod event_ids;
pub mod extent;
pub mod gap;
pub mod old_rows;
pub mod order_by;
pub mod ranges;
pub mod read_only;
pub mod reader;
pub mod rewritten;
pub mod selection;
pub mod sequence_gaps;
pub mod slices;
pub mod stream_schema;
pub mod table;
