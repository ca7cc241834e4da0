//! The state of a pipeline as `/ready`, `/metrics` and `/api/status` report it: a snapshot, and
//! the texts and numbers derived from it. `spans` exports traces. It serves no HTTP, and publishing
//! never depends on it.

pub mod backlog;
pub mod delayed;
pub mod forecast;
pub mod history;
pub mod known_ends;
pub mod lag;
pub mod lag_trend;
pub mod marking;
pub mod metrics;
pub mod pause_note;
pub mod remote;
pub mod snapshot;
pub mod spans;
pub mod status;
pub mod wal;
