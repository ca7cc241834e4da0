//! The outbox tables and what becomes of their rows. This folder knows neither server.

pub mod catalogue;
pub(crate) mod cloudevents;
pub mod column_types;
pub(crate) mod connect;
pub(crate) mod emitted;
pub(crate) mod empty_parts;
pub(crate) mod envelope;
pub(crate) mod event_time;
pub mod giant;
pub mod headers;
pub(crate) mod hold_key;
mod inner;
pub(crate) mod json;
pub(crate) mod json_expansion;
pub(crate) mod lane_id;
pub mod mapper;
pub mod mapping;
pub(crate) mod own_messages;
pub(crate) mod path;
mod payload;
pub mod relations;
pub(crate) mod routing;
pub mod row;
pub(crate) mod schemas;
pub mod shape;
pub mod span;
pub mod stored;
pub(crate) mod topic_template;
pub(crate) mod tracing_context;

#[cfg(test)]
pub mod tests;

/// In bytes: a longer row or value is moved or shared instead of copied, and its buffer is not used again.
pub const GIANT: usize = 1 << 20;

/// In bytes: the longest column that paths lead into, or whose payload is decoded or encoded. Such a column stays in its row,
/// so it is worked on in the loop and copied several times.
pub const REWORKED: usize = 16 << 20;
