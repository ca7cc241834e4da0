//! Positions in the WAL, snapshots of its transactions, and the messages of the `pgoutput` plug-in.

pub mod pgoutput;
pub mod position;
pub mod xid_snapshot;
