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
//! | `handler` | Calls the SQL function or the HTTP service, or writes the table |
//! | `store` | Positions, inbox, dead letters and versions in PostgreSQL |
//! | `consumer` | The settings of one consumer |
//! | `event` | Decodes a record, and reads its id, type and version |
//! | `status` | Readiness, metrics and spans |
//! | `core` | The decisions, without I/O |
//!
//! # The path of a record
//!
//! 1. The **source**'s *driver* gets a partition from Kafka's group, and starts a **worker** for it. A RabbitMQ queue counts
//!    as one partition.
//! 2. The worker *takes the partition over*: it stores a new **fencing token** in the partition's row, and reads from the
//!    **position** there. Each transaction needs that token and replaces it, so a former owner commits nothing.
//! 3. It reads ahead within the process's budget (`consume/worker/budget.rs`), decodes each record, and passes it to the partition's **applier**.
//! 4. The applier *claims* the event's id in the **inbox**. It skips a duplicate or a stale version. An event whose key has
//!    an open dead letter is *held*: it becomes a dead letter behind that one.
//! 5. The **handler** gets all others. A function runs inside the transaction. An HTTP request comes before it, after a
//!    lookup in the inbox. A table is written inside the transaction, and drops repeats without the inbox.
//! 6. A permanent failure makes a dead letter. A transient one is retried in place, until the event is *blamed*
//!    (`consume/core/blame.rs`).
//! 7. Ids, a function's effects, dead letters and position commit together, which **settles** the records. Only then are
//!    they acknowledged to the broker.
//!
//! # Terms
//!
//! - **aggregate**: A key within its scope.
//! - **answer**: A handler's success or permanent failure. Either shows that the handler works.
//! - **applier**: The state machine that applies one partition's records: `core/sql.rs` or `core/http.rs`.
//! - **blame**: To attribute a handler's transient failures to the event instead of an outage, which makes it a
//!   dead letter.
//! - **claim**: To insert an event's id into the inbox. If the id is already there, the event is a duplicate.
//! - **fenced**: A worker is fenced once the partition's row has another fencing token. It can then commit nothing.
//! - **gap, offset**: Records that Kafka lost before a consumer applied them: to retention, a truncated log or
//!   a recreated topic. The consumer stops until an operator passes `--accept-gap`.
//! - **gap, queue**: Messages that were lost because a RabbitMQ queue was deleted. It stops the consumer as an
//!   offset gap does.
//! - **gap, version**: A missing version of an aggregate. With `version_gaps = "hold"`, later events wait for
//!   it as gap letters. `--accept-gap` does not apply.
//! - **gap letter**: A dead letter that waits for an earlier version of its aggregate.
//! - **late**: With `version_gaps = "hold"`, an event is late if a higher version was applied first. It waits for
//!   an operator. Compare *stale*.
//! - **longer name**: An event's id with its scope, such as `7@@payment`. The inbox uses it where ids can
//!   repeat across scopes.
//! - **refill**: A paused Kafka partition reserves room, fills that, and is paused again (`worker/fetch.rs`).
//! - **repeat**: An event that was sent again.
//! - **scope**: The namespace of an event's id and key, usually its aggregate type.
//! - **stale**: An event is stale if a higher version of its aggregate was applied, and is then skipped.
//! - **turn**: A partition's right to keep records in the Kafka client while its worker is full. This is not the
//!   publisher's word for a pass of its event loop.
//! - **urgent**: A RabbitMQ message is urgent if it is so near its queue's delivery limit that the consumer stores
//!   it before any call.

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
