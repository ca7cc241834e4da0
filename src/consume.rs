//! `walpost consume` applies each event of a Kafka topic or a RabbitMQ queue once. The event's id, its
//! effect and the new offset commit in one transaction. An HTTP handler's effect comes before that commit,
//! so its request has an idempotency key.
//!
//! Each module imports only those below it. A record goes from `source` down to `store`.
//!
//! | module | job |
//! |---|---|
//! | `process` | Starts and stops the consumers of a process |
//! | `check` | What a start and `walpost check` verify |
//! | `source` | Kafka and RabbitMQ: gets partitions, and delivers their records |
//! | `worker` | One partition: take over, read, apply, release |
//! | `handler` | Calls the SQL function or the HTTP service |
//! | `store` | Positions, inbox, dead letters and versions in PostgreSQL |
//! | `consumer` | The settings of one consumer |
//! | `event` | Decodes a record, and reads its id, type and version |
//! | `status` | Readiness, metrics and spans |
//! | `core` | The decisions, without I/O |

pub(crate) mod check;
pub(crate) mod consumer;
pub mod core;
pub(crate) mod event;
pub(crate) mod handler;
pub(crate) mod process;
pub(crate) mod source;
pub mod status;
pub(crate) mod store;
pub(crate) mod worker;
