//! The outbox tables and what becomes of their rows. This folder knows neither server.

pub mod cloudevents;
pub mod column_types;
pub mod connect;
pub mod emitted;
pub mod envelope;
pub mod event_time;
pub mod giant;
pub mod headers;
pub mod hold_key;
mod inner;
pub mod json;
pub mod json_expansion;
pub mod lane_id;
pub mod mapper;
pub mod mapping;
pub mod own_messages;
pub mod path;
mod payload;
pub mod relation;
pub mod routing;
pub mod row;
pub mod schemas;
pub mod stored;
pub mod today;
pub mod topic_template;
mod tracing_context;

#[cfg(test)]
pub mod tests;

/// In bytes: a longer row or value is moved or shared instead of copied, and its buffer is not used again.
pub const GIANT: usize = 1 << 20;

/// In bytes: the longest column that paths lead into, or whose payload is decoded or encoded. Such a column stays in its row,
/// so it is worked on in the loop and copied several times.
pub const REWORKED: usize = 16 << 20;
