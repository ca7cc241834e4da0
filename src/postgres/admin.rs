//! Set-up and inspection for operators' commands: the top layer of `postgres`.

pub mod catalogue;
pub mod create_slot;
pub mod install;
pub mod server_settings;
