//! Where events are: [`mod@find`] follows one, and [`pass`] compares tables with their topics. Both only read.
//!
//! Both [`gather`] evidence, [`judge`] it with one function, and [`report`] the verdict. Begin at
//! [`judge::verdict`]. They call an event missing only after reading in this order:
//!
//! 1. A temporary copy of the slot, which fixes the rows that the publisher has confirmed.
//! 2. The dead letters. Each confirmed row has one by now, or is in its topic.
//! 3. The topics, up to their present ends.
//!
//! A row without a dead letter or record waits if the copy has it. Otherwise it is missing, unless Kafka
//! may have removed its record. Nothing is decided by waiting.
//!
//! [`consumer`] continues from the topic to what a consumer has applied, with rules of its own.

mod consumer;
mod fault_file;
mod find;
pub(super) mod gather;
// Public for the test that compares its verdicts with those of `tests/checker`.
pub mod judge;
mod pass;
pub(crate) mod report;
mod run;
mod table;

pub(crate) use self::{
    consumer::audit_consumer,
    find::{find, find_key},
    gather::{find::Limits, window::Window},
    judge::content::CONNECTOR_HEADERS,
    report::{answer::Answer, key::KeyAnswer, repair::Repair},
    run::AuditRun,
    table::Options,
};
pub use self::{
    gather::pass_rows::PassRows,
    judge::{
        content::{Content, Part},
        fault::Fault,
        key_order::KeyOrder,
    },
};
