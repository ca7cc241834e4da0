//! Turns a row of an outbox table into a record for the broker. Nothing in this folder does I/O.
//!
//! A plain row passes through these modules, in this order:
//!
//! | module | what it does |
//! |---|---|
//! | [`mapping`] | Holds the configuration of one table: which column is the key, which is the payload, and so on |
//! | [`relations`] | Recognizes the configured tables among those that the replication stream describes |
//! | [`shape`] | Finds the mapping's columns in one version of the table, once for all its rows |
//! | [`row`] | Reads those columns from one row |
//! | [`mapper`] | Makes the record. It calls `topic_name`, `row_headers`, `event_time` and `payload` |
//!
//! The other modules serve rarer cases:
//!
//! | case | modules |
//! |---|---|
//! | The table was altered while a row waited | `catalogue` |
//! | The mapping reads a value inside a JSON column | `path`, `inner` |
//! | The record's value is more than the bare payload | `formats`, which calls `envelope`, `cloudevents`, `connect` and `schemas` |
//! | A value is longer than [`GIANT`] | `giant` |
//! | The event is a logical message instead of a row | `emitted`, `own_messages` |
//! | The event cannot be delivered, and is stored as a dead letter | `stored` |

pub mod catalogue;
pub(crate) mod cloudevents;
pub mod column_types;
pub(crate) mod connect;
pub(crate) mod emitted;
pub(crate) mod empty_parts;
pub(crate) mod envelope;
pub(crate) mod event_time;
mod formats;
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
mod row_headers;
pub(crate) mod schemas;
pub mod shape;
pub mod span;
pub mod stored;
mod topic_name;
pub(crate) mod topic_template;
pub(crate) mod tracing_context;

#[cfg(test)]
pub mod tests;

/// A row or value of more bytes than this is *giant*. It is moved or shared instead of copied, and a
/// buffer that has grown to hold it is freed instead of reused.
pub const GIANT: usize = 1 << 20;

/// The most bytes that a column may have if it is *reworked*: searched for JSON paths, decoded or
/// encoded. That work copies the column several times, and other rows wait for it.
pub const REWORKED: usize = 16 << 20;
