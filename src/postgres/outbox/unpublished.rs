//! Finds the rows of an outbox table that may be unpublished, when the slot cannot show them.
//!
//! A row's `xmin` says which transaction wrote it, and a [horizon](crate::postgres::slot::horizon) says which
//! transactions had ended at an LSN. The modules here apply that, and cover the cases in which it misleads.
//!
//! | module | question |
//! |---|---|
//! | [`wanted`] | Which rows does a backfill's start select? |
//! | [`extent`] | At which row does a backfill begin, and how many rows follow? |
//! | [`first_row`] | Can that row be found without reading the whole table? |
//! | [`floor`] | Above which number can an automatic recovery begin that search? |
//! | [`later_check`] | Did the search miss a row below that number? |
//! | [`rewritten`] | Is that row an old one, to which an UPDATE or a rewrite has given a new `xmin`? |
//! | [`before_slot`] | Is it from before the slot, while clean-up has removed newer rows? |
//! | [`start_time`] | From which time on does a backfill include the backdated rows too? |
//! | [`former_table`] | Which unpublished rows does a table have whose name another one has taken? |
//! | [`missing_numbers`] | Were rows deleted before they were published? `tools/slot/deletes.rs` weighs the evidence |
//! | [`at_stake`] | How many rows should a publisher name when it stops at a damaged slot? |
//! | [`left_to_relay`] | Which dead letters have rows that a relay sends after `uninstall`? |
//! | [`records`] | What has schema `walpost` recorded about the table's old and removed rows? |

pub(crate) mod at_stake;
pub mod before_slot;
pub(crate) mod extent;
pub(crate) mod first_row;
pub mod floor;
pub(crate) mod former_table;
pub mod later_check;
pub(crate) mod left_to_relay;
pub(crate) mod missing_numbers;
pub(crate) mod records;
pub(crate) mod rewritten;
pub(crate) mod start_time;
pub(crate) mod wanted;
