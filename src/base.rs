//! Plain types that every folder may use. They import no other folder.

pub mod backoff;
pub mod command_line;
pub mod error;
pub mod faults;
pub mod finding;
pub mod table_name;
pub mod time;
