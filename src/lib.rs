//! walpost publishes a PostgreSQL outbox table to Kafka or RabbitMQ from the write-ahead log.
//!
//! This crate is no library: its modules are public only for `main.rs` and the tests, and change
//! without notice. `docs/internals/architecture.md` follows a row through them.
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
//! | `core/session/standbys.rs` | How long the slot waits for a standby that lacks dead letters |
//! | `postgres/slot/store.rs` | Each change of `walpost.slot` and `walpost.backfill`, and its fence. `state.rs` beside it parses the row |
//! | `postgres/slot/diagnosis.rs` | Whether the slot and its publication may be read |
//! | `core/dead_letter.rs` | Which rows are stored, held and sent again. `dead_letters/store.rs` writes them |
//! | `core/sink/kafka.rs` | When a record counts as delivered |
//!
//! What protects the application stands in `postgres/outbox/read.rs`, the one way to read its table.
//! `postgres/client/settings.rs` has the settings of the sessions.
//!
//! The statements of the slot, the dead letters and the consumer stand whole in `sql/queries/`, one file each.
//! A rule that several need is repeated between `-- shared` and `-- end`, and a test keeps the copies equal.
//!
//! Some names are public without being declared so: error codes and classes are stored and label metrics, kept
//! histories hold the names of steps, and `docs/operate/incidents.md` quotes messages. Tests pin them.
//!
//! # Glossary
//!
//! `docs/internals/architecture.md` explains the stored terms: epoch, generation, horizon and reserve.
//!
//! - **aggregate**: For a consumer, a key within its scope.
//! - **answer**: Of a consumer's handler: a success or a permanent failure. Either shows that the handler
//!   works.
//! - **applier**: The state machine that applies one partition's records: `consume/core/sql.rs` or `http.rs`.
//! - **blame**: To attribute a handler's transient failures to the event instead of an outage, which makes it a
//!   dead letter.
//! - **boundary**: The position up to which the stream was read, between two transactions.
//! - **candidate**: A settled position with the end of the writes to dead letters until then. It is confirmed
//!   once the standbys have those writes.
//! - **claim**: To insert an event's id into a consumer's inbox. If the id is already there, the event is a
//!   duplicate.
//! - **closed**: Of a dead letter: resolved or ignored; all others are *open*. Of a lane: its topic refuses all
//!   records.
//! - **copy**: A record that is no event: the copy of a dead letter in `dead_letters.topic`. A consumer skips
//!   it, and receipts too.
//! - **facts**: A snapshot of the server's state, as `SlotFacts`.
//! - **fenced**: Of a consumer's worker: the partition's row no longer has its fencing token, so it can commit
//!   nothing.
//! - **gap, offset**: Records that Kafka lost before a consumer applied them: to retention, a truncated log or
//!   a recreated topic. The consumer stops until an operator passes `--accept-gap`.
//! - **gap, queue**: Messages that were lost because a RabbitMQ queue was deleted. It stops the consumer as an
//!   offset gap does.
//! - **gap, version**: A missing version of an aggregate. With `version_gaps = "hold"`, later events wait for
//!   it as gap letters. `--accept-gap` does not apply.
//! - **gap letter**: A consumer's dead letter that waits for an earlier version of its aggregate.
//! - **giant**: A value of more than 1 MiB, which is moved in pieces.
//! - **isolate**: To send a record so that its failure affects no other. Kafka's sink uses a second producer,
//!   the probe.
//! - **lane**: The queue and the state of one destination, such as a topic.
//! - **late**: Of a consumed event, with `version_gaps = "hold"`: a higher version was applied first, so it
//!   waits for an operator. Compare *stale*.
//! - **lease**: The publisher's evidence that the slot is its own. A pause puts it in doubt, and a check renews
//!   it.
//! - **letter**: A dead letter.
//! - **longer name**: An event's id with its scope, such as `7@@payment`. The inbox uses it where ids can
//!   repeat across scopes.
//! - **marker**: What Kafka writes to each partition of a transaction after it has decided to commit or abort.
//!   A commit's *check* looks for it.
//! - **news**: A result or a notification from a task that does I/O.
//! - **note**: What a check writes into `walpost.slot`: progress and reserve.
//! - **passing**: Transient: a failure that may end by itself.
//! - **poison event**: An event that cannot be delivered. By default it becomes a dead letter; `on_poison`
//!   decides.
//! - **receipt**: With exactly-once delivery, a record that names the rows of its Kafka transaction.
//! - **redeliver**: To send an open dead letter again. A *release* does that for the dead letters of one key,
//!   in their order.
//! - **refill**: Of a paused Kafka partition: it reserves room, fills that, and is paused again
//!   (`consume/worker/fetch.rs`).
//! - **repeat**: The part of the stream after a backfill that brings its rows again. For a consumer, an event
//!   that was sent again.
//! - **scope**: The namespace of a consumed event's id and key, usually its aggregate type.
//! - **shape**: A table's columns, resolved against its mapping.
//! - **sink**: The support for one kind of broker.
//! - **stage**: To keep an accepted record from Kafka's client, until a backlog's batch is full or its
//!   partition has acknowledged a first record.
//! - **stale**: Of a consumed event: a higher version of its aggregate was applied, so it is skipped.
//! - **suspect**: A record of a refused batch, until it was sent alone.
//! - **today**: Of the catalogue as it is now, not as the stream described it.
//! - **trouble**: A lasting error state, such as brokers that are down.
//! - **turn**: A partition's right to keep records in the Kafka client while its worker is full.
//! - **urgent**: Of a RabbitMQ message: so near its queue's delivery limit that the consumer stores it before
//!   any call.
//! - **withdraw**: To drop the records that are not on the wire yet, because another publisher may have the
//!   slot.

#![cfg_attr(not(test), deny(clippy::unwrap_used))]
// Code that serves only these features is compiled without them too.
#![cfg_attr(
    not(all(feature = "opentelemetry", feature = "rabbitmq", feature = "schemas")),
    allow(dead_code)
)]

pub mod base;
pub mod cli;
mod commands;
pub mod config;
pub mod consume;
pub mod core;
pub mod dead_letters;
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
