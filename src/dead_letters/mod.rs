//! The dead letters in the database: `store` and `writer` serve the publisher, and `operator` the
//! commands and the web UI. The decisions are in `core::dead_letter`.
//!
//! Each statement has a file in `sql/queries/dead_letters/`. A comment such as `/* allows Due */`
//! ties its statuses to `core::dead_letter::state`, and `statement_tests` compares the two.

pub(crate) mod cause;
pub(crate) mod of_event;
pub(crate) mod operator;
pub(crate) mod operator_session;
pub(crate) mod replaced_table;
#[cfg(test)]
mod statement_tests;
pub mod store;
pub(crate) mod writer;
