//! walpost publishes a PostgreSQL outbox table to Kafka from the write-ahead log.
//!
//! # The path of a row, from WAL bytes to the confirmed position
//!
//! Each step changes the type; none only passes on.
//!
//! | step | gives |
//! |---|---|
//! | [`postgres::replication::stream`]: `Stream::next` | a frame: the body of one CopyData message |
//! | [`core::wal::pgoutput::message`](crate::core::wal::pgoutput::message): `ServerMessage::parse` | `XLogData` or a keepalive |
//! | [`core::wal::pgoutput`](crate::core::wal::pgoutput): `Change::parse` | `Begin`, `Relation`, `Insert`, `Commit`, … |
//! | [`core::record::relation`](crate::core::record::relation): `Relations::table` | the shape that our table had when the row was written |
//! | [`core::ledger`](crate::core::ledger): `Ledger::open_row` | `Seq`; the ledger keeps the row's bytes until it is settled |
//! | [`core::record`](crate::core::record): `Mapper::record` | `Record`: topic, key, headers, timestamp, value |
//! | [`core::send`](crate::core::send): `Sender::pump` → [`sink::kafka::producer`]: `enqueue` | a copy in librdkafka that carries the `Seq` |
//! | [`sink::kafka::context`]: the delivery callback | `Settled { seq, outcome }` |
//! | [`core::send`](crate::core::send): `Sender::settled` → `Ledger::settle` | the row is settled, or goes back to be sent again |
//! | [`mod@core`]'s checks, [`postgres::slot::monitor`], [`postgres::slot::health`] | slot and publication are as they must be up to here |
//! | [`core::ledger`](crate::core::ledger): `Ledger::confirmed` | `ConfirmedLsn` |
//! | [`core::wal::pgoutput::message`](crate::core::wal::pgoutput::message): `StatusUpdate` → `Stream::queue_status` | the server's `confirmed_flush_lsn` |
//!
//! Rows that are read from the table itself ([`postgres::outbox::reader`]) join this path at the ledger.
//!
//! # The five invariants
//!
//! 1. The confirmed position never moves back on a connection. It is a commit's end or, between
//!    transactions, a keepalive's position; it was received on this connection, every row before it
//!    is settled, a check of slot and publication that began after it was received has verified it,
//!    and it lies within what `walpost.slot` records as ours. Asserted in `Ledger::confirmed`.
//! 2. A row is settled by its successful delivery report or by its committed dead letter, and by
//!    nothing else.
//! 3. A row whose outcome isn't known is not settled. A producer is replaced only when every record
//!    that it took has an outcome: asserted in `Sender::install_main`.
//! 4. Reading may pause; reporting never does, and comes at least four times in a
//!    `wal_sender_timeout`. So no branch of the driver's loop waits for Kafka or for SQL.
//! 5. Rows and bytes in flight stay within `in_flight_rows` and `in_flight_bytes`; a row larger than
//!    that goes alone.
//!
//! # The modules
//!
//! - [`cli`], [`commands`]: the command line, and one file per command. [`config`], [`logging`],
//!   [`shutdown`], [`backoff`], `retry`, [`error`], [`memory`], [`text_file`], [`time`]: what every command needs.
//! - [`token`] fetches short-lived secrets for the logins at both servers.
//! - [`mod@core`] decides which rows are open, what is sent next and how far the slot may move. It has no
//!   socket, no task, no SQL and no clock.
//! - [`postgres`] and [`kafka`] know their server and not each other. [`dead_letters`] stores events that
//!   cannot be published.
//! - [`driver`] is the loop around them, and alone knows both servers while rows flow.
//! - [`observe`]: what others are told. Nothing is decided there.
//! - [`checker`]: the judgement of a whole run, for tests: what was committed against what arrived.
//!
//! Which of them may import which is a test: `tests/layers.rs`.

#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod backoff;
pub mod checker;
pub mod cli;
pub mod commands;
pub mod config;
pub mod consume;
pub mod core;
pub mod dead_letters;
pub mod docs;
pub mod env;
pub mod error;
pub mod faults;
pub mod finding;
pub mod logging;
pub mod memory;
pub mod observe;
pub mod pipeline;
pub mod postgres;
mod retry;
pub mod service;
pub mod shutdown;
pub mod sink;
pub mod table_name;
mod terminal;
pub mod text_file;
pub mod time;
pub mod token;
