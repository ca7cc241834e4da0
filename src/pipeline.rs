//! One slot published to one sink.

pub mod driver;
pub mod publisher;
