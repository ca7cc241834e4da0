//! Plain types that every folder may use. They import no other folder.

pub(crate) mod backoff;
pub mod command_line;
pub mod error;
pub mod faults;
pub(crate) mod finding;
pub mod fix;
#[cfg(test)]
pub(crate) mod fuzz_tests;
pub(crate) mod growing_timeout;
pub mod problem;
pub(crate) mod properties;
pub mod table_name;
pub(crate) mod time;
pub(crate) mod toml_string;
pub(crate) mod uri;
pub(crate) mod uuid_text;
