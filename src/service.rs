//! The process around the pipeline or the consumers: signals and the HTTP server.

pub mod http;
pub mod process;
