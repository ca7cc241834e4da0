//! Positions in the WAL, and the messages of the `pgoutput` plug-in.

pub mod pgoutput;
pub mod position;
