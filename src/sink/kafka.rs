//! The half of the Kafka sink that performs I/O, with librdkafka. `core/sink/kafka.rs` is the half that
//! decides. A healthy row passes these modules:
//!
//! | module | job |
//! |---|---|
//! | [`producer`] | Copies the record into librdkafka, whose threads send it |
//! | `poller` | Runs the thread on which librdkafka calls back |
//! | `context` | Has the callback that receives the record's delivery report |
//! | `deliveries` | Carries that report to the event loop, and wakes the loop |
//! | `io` | Has [`KafkaIo`], which returns the report to the loop as an event |
//!
//! The other modules create producers, ask about topics, run transactions, and serve `walpost check`.

mod candidates;
mod check;
mod client_errors;
mod clients;
mod commit;
pub mod connections;
pub mod contact;
mod context;
mod copies;
mod create_topics;
mod deliveries;
pub mod inquiry;
mod io;
mod loans;
mod markers;
mod metadata;
mod newest;
mod open_transactions;
mod poller;
pub mod producer;
mod profile;
mod receipt_writer;
mod receipts;
mod throttle;
mod topic_limits;
mod transactions;

pub use self::io::KafkaIo;
