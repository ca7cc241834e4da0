//! The programs behind operators' commands. A tool knows no flags, and returns or says what it found.

pub mod audit;
pub(crate) mod check;
pub(crate) mod debezium;
pub(crate) mod missing_numbers;
pub(crate) mod progress;
pub mod recover;
pub(crate) mod replay;
pub(crate) mod replay_guard;
pub mod slot;
pub(crate) mod slot_copy;
