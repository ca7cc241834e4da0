//! The process and its machine: variables, files, memory, signals, the terminal, and waiting.

pub mod env;
pub(crate) mod memory;
pub(crate) mod open_files;
pub(crate) mod reactor;
pub(crate) mod retry;
pub(crate) mod shutdown;
pub(crate) mod terminal;
pub(crate) mod text_file;
