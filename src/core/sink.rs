//! What the engine needs from a broker.

pub mod kafka;
