//! The programs behind operators' commands. A tool knows no flags, and returns or says what it found.

pub mod audit;
pub mod check;
pub mod debezium;
pub mod slot;
