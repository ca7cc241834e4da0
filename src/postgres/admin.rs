//! Set-up and inspection for operators' commands: the top layer of `postgres`.

pub mod activity;
pub mod catalogue;
pub mod consumers;
pub mod create_slot;
pub mod dump;
pub mod install;
pub mod leftovers;
pub mod output_plugins;
pub mod primaries;
pub mod privileges;
mod repeatable;
pub mod schema_owner;
pub mod script;
pub mod server_settings;
pub mod slot_contents;
pub mod slot_position;
pub mod standby;
pub mod synchronous;
pub mod take_over;
pub mod uninstall;
