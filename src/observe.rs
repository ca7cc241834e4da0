//! What others are told of the publisher: a snapshot, and what `/ready`, `/metrics` and `/api/status` make of it.
//! Nothing is decided here.

pub mod forecast;
pub mod metrics;
pub mod snapshot;
pub mod status;
pub mod wal;
