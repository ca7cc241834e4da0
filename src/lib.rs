//! walpost publishes a PostgreSQL outbox table to Kafka or RabbitMQ from the write-ahead log.
//!
//! This crate is no library: its modules are public only for `main.rs` and the tests, and change
//! without notice. `docs/architecture.md` follows a row through them, and has a glossary.

#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod audit;
pub mod backoff;
pub mod checker;
pub mod cli;
pub mod command_line;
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
pub mod http_client;
pub mod logging;
pub mod memory;
pub mod observe;
pub mod pipeline;
pub mod postgres;
pub mod reactor;
pub mod registry;
mod retry;
pub mod service;
pub mod shutdown;
pub mod sink;
pub mod table_name;
mod terminal;
pub mod text_file;
pub mod time;
pub mod token;
pub mod tools;
