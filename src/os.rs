//! The process and its machine: variables, files, memory, signals, the terminal, and waiting.

pub mod env;
pub mod memory;
pub mod reactor;
pub mod retry;
pub mod shutdown;
pub mod terminal;
pub mod text_file;
