//! The settings of walpost's sessions: first those of all, then what each kind adds.
//!
//! An *option* is part of the login, as `-c name=value`. A *statement* runs after it. The sessions
//! that call a handler's function get only the encoding, [`DURABLE`] and the consumer's options,
//! because the function may rely on its role's settings.

use std::time::Duration;

/// Start-up parameters of every connection, so that neither a role's nor a database's settings
/// change how a value is written. The first five are what PostgreSQL's own subscriber sends.
pub(super) const PINNED: [(&str, &str); 11] = [
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("extra_float_digits", "3"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    ("search_path", "pg_catalog"),
    ("standard_conforming_strings", "on"),
    // A policy's function would run with our rights. The server refuses such a table instead.
    ("row_security", "off"),
    // The planner overestimates recursive queries of the catalogue, and would compile them for seconds.
    ("jit", "off"),
    // From PostgreSQL 18 on, only a warning shows that rows were skipped because their publication was missing.
    ("client_min_messages", "warning"),
];

/// An option of each SQL session: a paused publisher must not hold row locks for ever.
pub(super) const IDLE_IN_TRANSACTION: &str = "-c idle_in_transaction_session_timeout=5s";

/// What lets a position pass must be on disk before it passes. Stronger settings stay.
pub(super) const DURABLE: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'on', false) \
    WHERE pg_catalog.current_setting('synchronous_commit') = 'off'";

/// A view in the place of an outbox table would run its owner's functions with our rights. As in
/// pg_dump; servers since August 2024 have the setting (14.13, 15.8, 16.4, 17).
pub(super) const NO_VIEWS: &str = "SELECT pg_catalog.set_config('restrict_nonsystem_relation_kind', 'view, foreign-table', false) \
    WHERE pg_catalog.current_setting('restrict_nonsystem_relation_kind', true) IS NOT NULL";

/// Providers make a database read-only when its disk is full. The slot frees its WAL only if walpost
/// can record its progress. Not an option, which would hide the default from `target_session_attrs`.
pub(super) const WRITABLE: &str = "SET default_transaction_read_only = off";

/// Lifts the role's time limits. Not every version has each of them.
pub(super) const NO_TIME_LIMITS: &str =
    "SELECT pg_catalog.set_config(name, '0', false) FROM pg_catalog.pg_settings
    WHERE name IN ('statement_timeout', 'transaction_timeout', 'idle_session_timeout')";

/// For each replication connection. The server decodes inside a transaction, which lasts as long as
/// the broker takes for its rows.
pub const STREAM: &str = "SELECT pg_catalog.set_config('transaction_timeout', '0', false) \
    WHERE pg_catalog.current_setting('transaction_timeout', true) IS NOT NULL";

/// For the publisher's stream. Without this timeout, a connection that the network has dropped
/// keeps the slot. A value from the URL's `options` was chosen for walpost, and stays.
pub const PUBLISHER_STREAM: &str =
    "SELECT pg_catalog.set_config(name, '60s', false) FROM pg_catalog.pg_settings
    WHERE name = 'wal_sender_timeout' AND setting = '0' AND source <> 'client'";

/// For the reader of an outbox table. A suspended command must lose its lock, but on a slow link a
/// transaction is idle while its statement travels.
/// The bytes of an SQL_ASCII database are taken as they are, as in the stream.
pub const READER: &str =
    "SELECT pg_catalog.set_config('idle_in_transaction_session_timeout', '10s', false),
    CASE WHEN pg_catalog.current_setting('server_encoding') = 'SQL_ASCII'
      THEN pg_catalog.set_config('client_encoding', 'SQL_ASCII', false) END";

/// For the publisher's writes of dead letters and of a backfill's progress, whose rows an operator
/// may have locked.
pub const WRITER: &str = "SET lock_timeout = '5s'";

/// For an operator's actions, with the slot in `$1` and the lock timeout in `$2`. The slot is that of
/// a resend whose event has no dead letter. With `read committed`, an action sees what another one
/// did while it waited for its lock.
pub const OPERATOR: &str = "SELECT pg_catalog.set_config('walpost.slot', $1, false), pg_catalog.set_config('lock_timeout', $2, false),
    pg_catalog.set_config('default_transaction_isolation', 'read committed', false)";

/// For the sessions of the HTTP server.
pub const HTTP: &str = "SET statement_timeout = '9s'";

/// For all sessions of a consumer.
/// At a stricter level, a statement that has waited for a row lock would fail with SQLSTATE 40001.
pub const CONSUMER_OPTIONS: &str = "-c default_transaction_isolation=read\\ committed";

/// For a consumer's pooled sessions, which also run `consumer/set_planner.sql`.
/// A process that is paused within a transaction must not keep the lock on its partition's row.
pub const WORKER_OPTIONS: &str = "-c idle_in_transaction_session_timeout=10s";

/// For `walpost rewind`, which reads from Kafka within its transaction, and gives the brokers a minute. A paused worker
/// loses its lock sooner than this session stops waiting.
pub const REWIND_OPTIONS: &str = "-c default_transaction_isolation=read\\ committed \
    -c idle_in_transaction_session_timeout=90s -c lock_timeout=30s";

/// For the session that holds the lock of a RabbitMQ queue.
/// A process that is paused or cut off loses the lock.
pub const QUEUE_LOCK_OPTIONS: &str = "-c idle_session_timeout=15s";

/// Returns the statement that sets this limit; zero lifts it. A statement that only the client
/// gave up would go on in the server.
pub fn statement_timeout(limit: Duration) -> String {
    format!("SET statement_timeout = {}", limit.as_millis())
}

/// Returns the statements that let the server end a statement, an idle transaction or a write after `limit`.
pub fn reader_limits(limit: Duration) -> String {
    let limit = i32::try_from(limit.as_millis()).unwrap_or(i32::MAX);
    format!(
        "SET statement_timeout = {limit}; SET idle_in_transaction_session_timeout = {limit}; SET tcp_user_timeout = {limit}"
    )
}

/// Returns the statements for clean-up. Rows that come back after a crash are removed again, and a
/// read-only database keeps its rows.
pub fn cleanup(lock_timeout: Duration, statement_timeout: Duration) -> String {
    format!(
        "RESET default_transaction_read_only; SET synchronous_commit = off; SET lock_timeout = {}; SET statement_timeout = {}",
        lock_timeout.as_millis(),
        statement_timeout.as_millis()
    )
}

/// Returns the options for the publisher's checks of its slot.
///
/// The timeouts end an abandoned statement or session on the server too. Otherwise each attempt
/// would leave a session behind. No event depends on a commit of this connection, so none waits for
/// a synchronous standby: if the server took walpost for that standby, it would wait for itself.
/// The generic plan saves planning the check's query each time.
/// `walpost.emit` reads the row that the checks update. If both were serializable, the application's
/// transaction could fail with SQLSTATE 40001.
pub fn monitor_options(statement_timeout: Duration) -> String {
    format!(
        "-c lock_timeout=5s -c idle_session_timeout=60s -c synchronous_commit=local \
         -c plan_cache_mode=force_generic_plan -c default_transaction_isolation=read\\ committed \
         -c statement_timeout={}",
        statement_timeout.as_millis()
    )
}

/// Returns the options for moving delayed events. Their statistics age quickly, as time passes the
/// sampled values. The planner then takes most rows for due, and would sort the whole table each second.
pub fn delayed_options(lock_timeout: Duration, statement_timeout: Duration) -> String {
    format!(
        "-c lock_timeout={} -c statement_timeout={} -c enable_sort=off",
        lock_timeout.as_millis(),
        statement_timeout.as_millis()
    )
}

/// Returns the options for `find`, whose statements end with its `--timeout`.
pub fn find_options(limit: Duration) -> String {
    format!("-c statement_timeout={}", limit.as_millis().max(1))
}
