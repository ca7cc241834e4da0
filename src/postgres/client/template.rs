//! Empty: `format!` fills the holes, as `script.rs` describes.
