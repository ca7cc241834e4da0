//! Reads a temporary slot, and writes a line for each of its records.

use std::time::{Duration, Instant};

use anyhow::ensure;

use super::line::LineFormatter;
use crate::{
    base::error::Exit,
    config::Config,
    core::{record::row::Origin, wal::position::Lsn},
    postgres::replication::stream::StreamMessage,
    stop,
    tools::slot_copy::{Row, SlotCopy, ticks},
};

/// The destination of the lines. It must not block, because the server expects regular status updates.
pub trait Output {
    /// Returns the buffer to which the next line is appended.
    fn buffer(&mut self) -> &mut Vec<u8>;

    /// Returns whether the buffer takes more lines. Otherwise reading pauses.
    fn has_room(&self) -> bool;

    /// Waits until lines have left the buffer. Returns `false` if the output is closed. Cancel-safe.
    async fn write_some(&mut self) -> bool;

    /// Writes the remaining lines. Returns `false` if the reader has closed the output, as `head` does.
    async fn finish(self) -> anyhow::Result<bool>;
}

pub struct RecordStream<O> {
    formatter: LineFormatter,
    output: O,
    limit: u64,
    records: u64,
    /// The longest silence of the server, and the longest stall of the output, during which the
    /// server retains WAL for the slot.
    timeout: Duration,
    /// Reading has ended early, because the output stalled.
    has_stalled: bool,
}

impl<O: Output> RecordStream<O> {
    pub fn new(config: &Config, output: O, limit: Option<u64>) -> Self {
        RecordStream {
            formatter: LineFormatter::new(config),
            output,
            limit: limit.unwrap_or(u64::MAX),
            records: 0,
            timeout: config.postgres.receive_timeout,
            has_stalled: false,
        }
    }

    pub fn set_timeline(&mut self, timeline: u32) {
        self.formatter.set_timeline(timeline);
    }

    /// Returns the number of records so far.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Writes the records that were committed before `target`. Without a target it writes all that come.
    pub async fn read(
        &mut self,
        copy: &mut SlotCopy<'_>,
        target: Option<Lsn>,
    ) -> anyhow::Result<()> {
        let mut ticks = ticks();
        let mut server_moved_at = Instant::now();
        let mut output_moved_at = Instant::now();
        while self.records < self.limit && !target.is_some_and(|target| copy.is_past(target)) {
            let has_room = self.output.has_room();
            if has_room {
                output_moved_at = Instant::now();
            }
            tokio::select! {
                biased;
                is_open = self.output.write_some() => {
                    output_moved_at = Instant::now();
                    if !is_open {
                        break;
                    }
                }
                _ = ticks.tick() => {
                    copy.ask();
                    self.has_stalled = output_moved_at.elapsed() >= self.timeout;
                    if self.has_stalled {
                        break;
                    }
                    // The server cannot make progress while its socket is not read.
                    if !has_room {
                        server_moved_at = Instant::now();
                    }
                    match target {
                        Some(target) => copy.ensure_progress(server_moved_at, target)?,
                        None => ensure!(
                            server_moved_at.elapsed() < self.timeout,
                            "no answer from PostgreSQL for {} s on the replication connection",
                            self.timeout.as_secs()
                        ),
                    }
                }
                message = copy.next(has_room) => {
                    // Without a target the server may be idle, so any answer counts.
                    if self.on_message(copy, message?).await? || target.is_none() {
                        server_moved_at = Instant::now();
                    }
                }
            }
        }
        Ok(())
    }

    /// Writes the remaining lines. Fails if a stall has cut off a reader that wanted all of them.
    pub async fn finish(self) -> anyhow::Result<()> {
        let is_read_to_end = self.output.finish().await?;
        if self.has_stalled && is_read_to_end {
            return Err(stop!(
                Exit::Grace,
                "the output is incomplete: it was not read for {} s, while the server retained WAL for it. Write it to a file (`walpost preview > \
                 records.jsonl`), or limit it with `--limit N`",
                self.timeout.as_secs()
            )
            .into());
        }
        Ok(())
    }

    /// Writes a line if the message is an event. Returns whether the server has made progress.
    async fn on_message(
        &mut self,
        copy: &mut SlotCopy<'_>,
        message: StreamMessage,
    ) -> anyhow::Result<bool> {
        let mut loaded = Ok(());
        let write_line = |row: Row<'_>| {
            loaded = self.formatter.load_schemas(row.shape, row.tuple);
            if loaded.is_err() {
                return;
            }
            self.records += 1;
            let buffer = self.output.buffer();
            self.formatter.append(
                row.shape,
                row.tuple,
                Origin::Stream,
                row.position,
                row.committed_at,
                buffer,
            );
            buffer.push(b'\n');
        };
        let has_moved = copy.on_message(message, write_line).await?;
        loaded.map(|()| has_moved)
    }
}
