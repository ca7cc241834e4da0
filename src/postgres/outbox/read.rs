//! Reads the rows of an outbox table without holding up the application. Only the batches of clean-up and of marking
//! look at rows in another way: they are small, and have their own time limits.
//!
//! A read locks the table against DDL, and the application's inserts queue behind DDL that waits.
//! So the application can wait for as long as one transaction of ours lasts.
//!
//! # Invariants
//!
//! - A [`Transaction`] runs one statement and ends with it. So none is open while walpost waits for
//!   a broker, a pipe or a person.
//! - Each transaction checks under its lock that the name still means the described table. A successor
//!   can look empty, which would end the read as if it were complete.
//! - A [`Walk`] divides a long read into ranges of `order_by`, each of about a second. It never
//!   divides by pages, because an UPDATE can move a row between those.
//! - A transaction that lasts longer than its [`Patience`] *gives way*: it is cancelled as soon as
//!   another session waits for it. Its result is then no answer.
//!
//! # Example
//!
//! `audit` reads a table without an index on `order_by`, so it has one range. After 2 s a second
//! connection looks for waiters. A migration begins to wait, and the read is cancelled. `audit` drops
//! the rows that it got, and begins again. After the third time it gives up, and prints the index.

mod give_way;
mod has_row;
mod sample;
mod size;
mod transaction;
mod walk;

pub use self::{
    give_way::Patience,
    has_row::has_row,
    sample::{SAMPLE_ROWS, sample},
    size::RangeSize,
    transaction::{ReadError, TableAccess, TableReplaced, Transaction},
    walk::{BY_INDEX, Direction, RangeEnd, SCANNED_ROWS, Scope, Walk, edge},
};
