//! Empty: `sql/build.rs` joins statements with their parts.
