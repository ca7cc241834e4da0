//! Avro's binary encoding. <https://avro.apache.org/docs/1.12.0/specification/>
//!
//! `apache-avro` 0.23 does not convert JSON exactly: it takes the decimal `"12.34"` for bytes, and
//! silently drops unknown fields.

mod decode;
mod encode;
#[cfg(all(test, feature = "schemas"))]
mod fuzz_tests;
mod outer;
mod parse;
mod scalar;
#[cfg(all(test, feature = "schemas"))]
mod tests;
mod types;

pub use self::{
    decode::decode,
    encode::{Mode, encode},
    parse::compile,
    types::Types,
};
