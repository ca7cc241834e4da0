//! The move from Debezium: `import` translates a connector, and `shadow` compares its records with ours.

mod import;
mod shadow;

pub use self::{
    import::import,
    shadow::{Ignored, ShadowOptions, shadow},
};
