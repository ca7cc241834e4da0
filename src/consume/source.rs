//! Where records come from.

pub mod kafka;
pub mod rabbitmq;
pub mod subscription;
