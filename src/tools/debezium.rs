//! The move from Debezium: `import` translates a connector, and `shadow` compares its records with ours.

pub mod import;
pub mod shadow;
