//! A replication connection before its stream starts, with a time limit on each statement.
//!
//! The limit is needed because nothing else detects a dead connection at that stage: the server
//! sends keepalives only while it streams.

use std::time::Duration;

use anyhow::{Context as _, anyhow};

use super::{
    connect::connect_with,
    connection::{ReplicationConnection, TextRow},
    stream::Stream,
};
use crate::{
    base::error::Failure,
    core::wal::position::Lsn,
    postgres::client::{conninfo::ConnInfo, settings, socket::Reading, tls},
};

/// A [`ReplicationConnection`] whose statements have a time limit.
pub struct ReplicationSession {
    connection: ReplicationConnection<tls::Stream>,
    timeout: Duration,
}

impl ReplicationSession {
    /// Connects. Each later statement fails if it takes longer than `timeout`.
    ///
    /// Its reads are gathered, so the caller has the duties that [`connect_with`] states.
    pub async fn open(
        info: &ConnInfo,
        application: &str,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let connection = connect_with(info, application, Reading::Gathered).await?;
        Ok(ReplicationSession {
            connection,
            timeout,
        })
    }

    /// Replaces the time limit of each statement.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        ReplicationSession { timeout, ..self }
    }

    /// Returns the process ID of the walsender.
    pub fn pid(&self) -> i32 {
        self.connection.pid()
    }

    /// Runs `work` on the connection within the time limit.
    pub async fn run<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut ReplicationConnection<tls::Stream>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let result = tokio::time::timeout(self.timeout, work(&mut self.connection)).await;
        result.unwrap_or_else(|_| Err(self.timed_out()))
    }

    /// Runs one statement within the time limit, and returns its rows.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<TextRow>, Failure> {
        let rows = tokio::time::timeout(self.timeout, self.connection.simple_query(sql)).await;
        rows.unwrap_or_else(|_| Err(self.timed_out()))
    }

    fn timed_out(&self) -> Failure {
        Failure::Transient(anyhow!(
            "no answer from PostgreSQL for {} s on the replication connection",
            self.timeout.as_secs()
        ))
    }

    /// Returns the server's system identifier and timeline.
    pub async fn identify_system(&mut self) -> Result<(String, u32), Failure> {
        let rows = self.query("IDENTIFY_SYSTEM").await?;
        let cell = |column: usize| rows.first()?.get(column)?.clone();
        let timeline = cell(1).and_then(|timeline| timeline.parse().ok());
        cell(0)
            .zip(timeline)
            .context("the server's answer to IDENTIFY_SYSTEM lacks its columns")
            .map_err(Failure::Transient)
    }

    /// Makes the server end this session, and so release its locks, once it is idle for `limit`.
    pub async fn set_idle_timeout(&mut self, limit: Duration) -> Result<(), Failure> {
        let sql = format!("SET idle_session_timeout = {}", limit.as_millis());
        self.query(&sql).await.map(drop)
    }

    /// Proves that the session is alive, and restarts its idle timeout.
    pub async fn ping(&mut self) -> Result<(), Failure> {
        self.query("SELECT 1").await.map(drop)
    }

    /// Gives the session a `wal_sender_timeout` if it has none, and returns it. Returns `None` if the
    /// connection string disables the timeout.
    pub async fn ensure_wal_sender_timeout(&mut self) -> Result<Option<Duration>, Failure> {
        self.query(settings::PUBLISHER_STREAM).await?;
        let sql = "SELECT setting FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout'";
        let rows = self.query(sql).await?;
        let setting = rows
            .first()
            .and_then(|row| row.first()?.as_deref()?.parse().ok());
        Ok(setting.filter(|ms| *ms > 0).map(Duration::from_millis))
    }

    /// Makes the server stream `slot` from `start`, or from its confirmed LSN if that is later.
    pub async fn start_replication(
        &mut self,
        slot: &str,
        publication: &str,
        start: Lsn,
    ) -> Result<(), Failure> {
        self.run(async |connection| {
            connection
                .start_replication_at(slot, publication, start)
                .await
        })
        .await
    }

    /// Returns the stream that [`Self::start_replication`] started.
    pub fn into_stream(self, longest_message: usize) -> Stream<tls::Stream> {
        self.connection.into_stream(longest_message)
    }
}
