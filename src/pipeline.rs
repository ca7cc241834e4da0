//! One slot published to one sink.

pub mod cleanup;
pub mod driver;
pub mod observer;
pub mod publisher;
pub mod replay;
pub mod smart_shutdown;
pub mod source;
