//! The publisher's logic, without I/O: no socket, task, SQL, clock or source of random numbers.
//! A test runs hours of it in milliseconds, and one seed gives one history.
//!
//! Start at [`engine`]. Each module imports only those below it in this list:
//!
//! | module | contains |
//! |---|---|
//! | [`engine`] | the entry points, which route events to the parts below |
//! | [`session`] | the lease on the slot, checks, status updates, stops, and the reader of a backfill's rows |
//! | [`stream_reader`] | the frames of the replication stream, which it enters into the ledger |
//! | [`dispatch`] | the pass that offers open rows to the sink, and applies its reports |
//! | [`dead_letter`] | rows that cannot be delivered, held keys, and redelivery |
//! | [`rows`] | the open rows as the two modules above see them, and their records |
//! | [`lane`] | a queue and a state for each destination |
//! | [`sink`] | the contract with a broker, and its implementations |
//! | [`ledger`] | the open rows, and the position that may be confirmed |
//! | [`receipt`] | the names of delivered events, for exactly-once delivery |
//! | [`decode`] | which changes of the slot are events, and their positions |
//! | [`record`] | the mapping of a row to a record |
//! | [`wal`] | positions and the pgoutput protocol |
//! | [`cleanup_cursor`] | the next batch of a pass of clean-up |

pub(crate) mod cleanup_cursor;
pub(crate) mod clock;
pub mod dead_letter;
pub(crate) mod decode;
pub(crate) mod dispatch;
pub(crate) mod engine;
pub mod lane;
pub mod ledger;
pub(crate) mod quiet;
pub(crate) mod random;
pub mod receipt;
pub mod record;
pub(crate) mod rows;
pub mod session;
pub(crate) mod settings;
pub mod sink;
pub(crate) mod stream_reader;
#[cfg(test)]
mod tests;
pub mod wal;

pub use self::{
    clock::{Now, TICK},
    dead_letter::messages::OwnDeadLetters,
    engine::{Activity, Command, Engine, Event, Status, StreamEnd},
    random::Random,
    session::{
        checks::{Checked, SlotNews},
        notes::{Note, Progress, RESERVE},
        start::{OwnedSlot, Start},
        stopping::Undecodable,
    },
    settings::Settings,
};
