//! The work of the operators' commands. A tool has no flags. It returns a report, and says what it
//! does meanwhile through a function that the command passes.
//!
//! A module has the name of its command, with these exceptions:
//!
//! | command | module |
//! |---|---|
//! | `find` | [`audit`], whose evidence and verdicts it shares |
//! | `skip`, `uninstall` | [`slot`], which has the plans that change a slot |
//! | `import-debezium`, `shadow` | `debezium`, beside this folder |
//!
//! `missing_numbers`, `progress`, `replay_guard` and `slot_copy` serve several commands.

pub mod audit;
pub(crate) mod check;
pub(crate) mod cleanup;
pub(crate) mod dead_letters;
pub(crate) mod drain;
pub(crate) mod init;
pub(crate) mod missing_numbers;
pub(crate) mod preview;
pub(crate) mod progress;
pub mod recover;
pub(crate) mod replay;
pub(crate) mod replay_guard;
pub(crate) mod resume;
pub(crate) mod rewind;
pub mod slot;
pub(crate) mod slot_copy;
pub(crate) mod status;
