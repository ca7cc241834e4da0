//! The I/O half of each sink.

pub mod kafka;
pub mod sample;
