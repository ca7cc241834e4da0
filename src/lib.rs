//! walpost publishes a PostgreSQL outbox table to Kafka or RabbitMQ from the write-ahead log.
//!
//! This crate is no library: its modules are public only for `main.rs` and the tests, and change
//! without notice. `docs/internals/architecture.md` follows a row through them, and says where each
//! command's code is.
//!
//! # For reviewers
//!
//! Two rules always hold in the publisher:
//!
//! - The confirmed position never moves back on a connection. It lies within the WAL that `walpost.slot` has reserved.
//! - If the stream fails, it starts again from the slot. If the Kafka client fails, a new one sends the unsettled rows again
//!   from the ledger, in order.
//!
//! To review what guards against loss, read these:
//!
//! | where | what it decides |
//! |---|---|
//! | `core/ledger/progress.rs` | Which position may be confirmed. `window.rs` beside it keeps the unsettled rows |
//! | `core/session/publication_gate.rs` | When reading waits for a check of the publication |
//! | `core/session/commit_gate.rs` | When reading waits for a commit that the synchronous standby has not confirmed |
//! | `core/session/standbys.rs` | How long the slot waits for a standby that lacks dead letters |
//! | `postgres/slot/store.rs` | Each change of `walpost.slot` and `walpost.backfill`, and its fence. `state.rs` beside it parses the row |
//! | `postgres/slot/diagnosis.rs` | Whether the slot and its publication may be read |
//! | `tools/recover/decide/repair.rs` | When a damaged slot is dropped. `tools/slot/plan.rs` says when a command refuses |
//! | `core/dead_letter.rs` | Which rows are stored, held and sent again. `dead_letters/store.rs` writes them |
//! | `core/decode.rs` | Which changes are events |
//! | `core/sink/kafka.rs` | When a record counts as delivered |
//! | `sql/queries/cleanup/` | Which rows of an outbox table are deleted. Begin at its README. `postgres/outbox/cleanup.rs` runs the statements |
//! | `sql/queries/marking/` | Which rows are marked as sent. `core/ledger/entries.rs` records their deliveries |
//! | `tools/replay_guard.rs` | Whether a replay or a resend would leave an old record last in a compacted topic |
//!
//! What protects the application stands in `postgres/outbox/read.rs`, which has the rules for reading its table.
//! Clean-up and marking have their own statements, in small batches with time limits.
//! `postgres/client/settings.rs` has the settings of the sessions.
//!
//! The statements of the slot, the dead letters, the consumer, clean-up and marking are in `sql/queries/`, one file each.
//! `postgres/client/script.rs` says how they get their values. A rule that several need has its own file in `parts/`, which
//! they `\include`. A rule that reads better in its place, as in a DELETE, is repeated
//! between `-- shared` and `-- end`, and a test keeps the copies equal.
//!
//! Some names are public without being declared so: error codes and classes are stored and label metrics, kept
//! histories hold the names of steps, and the manual's pages on incidents quote messages. Tests pin them.
//!
//! # Terms on the path of a row
//!
//! Any other private term is defined in the module that owns it. The consumer's are in `consume.rs`.
//!
//! - **boundary**: An LSN between two transactions. The slot can only stand at one.
//! - **check**: A query on a second connection, the *monitor*, which asks whether the slot is still ours
//!   and its publication unchanged.
//! - **dead letter**: An event that cannot be delivered, and is stored in table `walpost.dead_letter`.
//! - **epoch**: A number in table `walpost.slot`, which each publisher raises when it takes the slot over.
//! - **fatal**, **transient**: A fatal error halts the publisher or ends the process, and has the type
//!   `Stop`. A transient one is retried.
//! - **lane**: The queue and the state of one topic.
//! - **lease**: The time after a check for which no other publisher can have taken the slot over.
//! - **ledger**: The rows that were read and are not settled, which are called *open*.
//! - **reserve**: The LSN up to which table `walpost.slot` records the WAL as walpost's own. A slot beyond
//!   it was moved by another program.
//! - **settled**: A row is settled once the broker has acknowledged it, or its dead letter is committed.
//! - **shape**: A table's columns, resolved against the mapping that the configuration gives for it.
//! - **sink**: The support for one kind of broker. One half decides, and the other performs the I/O.
//! - **slot**: PostgreSQL's replication slot.
//! - **stop**: An orderly end of a stream, which first settles and confirms what it can.
//! - **turn**: One pass of the event loop.

#![cfg_attr(not(test), deny(clippy::unwrap_used))]
// Code that serves only these features is compiled without them too.
#![cfg_attr(
    not(all(feature = "opentelemetry", feature = "rabbitmq", feature = "schemas")),
    allow(dead_code)
)]

pub mod base;
pub mod cli;
mod codec;
mod commands;
pub mod config;
pub mod consume;
pub mod core;
pub mod dead_letters;
mod debezium;
pub mod kafka;
mod net;
mod observe;
pub mod os;
mod pipeline;
pub mod postgres;
mod registry;
mod service;
pub mod sink;
pub mod tools;

pub use self::commands::main;
