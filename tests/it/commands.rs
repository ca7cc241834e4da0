//! One module for each command.

pub mod application;
pub mod audit;
pub mod check;
pub mod cleanup;
pub mod cli;
mod exactly_once;
pub mod find;
mod find_key;
mod follow;
pub mod from_slot;
pub mod generated;
pub mod init;
mod many;
mod migrations;
pub mod preview;
pub mod recover;
pub mod replay;
mod replay_key;
pub mod search;
pub mod shadow;
pub mod status;
