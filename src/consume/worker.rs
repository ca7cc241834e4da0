//! The work on one partition.

pub mod added_partition;
pub mod guard;
pub mod partition;
pub mod reader;
