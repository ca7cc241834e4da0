//! `walpost preview`: the records that rows would become. It publishes nothing, and moves no slot.
//!
//! | flag | the rows come from | start at |
//! |---|---|---|
//! | None | A temporary copy of the slot | [`Preview::read_slot`] |
//! | `--follow` | A new temporary slot | [`follow`] |
//! | `--from-table` | The outbox tables | [`table`] |
//!
//! [`stream`] reads either slot, and [`line`](mod@line) formats each record. The records can be
//! too many for a report, so they go to an [`Output`] while they are read.

mod follow;
mod line;
mod stream;
mod table;

use std::time::Duration;

use tracing::{info, warn};

use self::stream::RecordStream;
pub use self::{
    follow::{FollowReport, Interruption},
    stream::Output,
};
use super::{slot::Say, slot_copy::SlotCopy};
use crate::{
    base::error::{Exit, Stop},
    config::Config,
    os::env::Env,
    postgres::{
        client::{conninfo::ConnInfo, sql},
        slot::{
            diagnosis::fit_to_run,
            facts::{Names, SlotFacts},
            query::query_facts,
            timeline::History,
        },
    },
    stop,
};

const APPLICATION: &str = "walpost:preview";

pub struct Preview<'a> {
    config: &'a Config,
    names: Names,
    info: ConnInfo,
    /// The most records to read. With [`Preview::read_tables`] it applies to each table.
    limit: Option<u64>,
}

/// The result of [`Preview::read_slot`].
pub struct SlotReport {
    pub slot: String,
    pub records: u64,
}

impl<'a> Preview<'a> {
    pub fn new(config: &'a Config, env: &Env, limit: Option<u64>) -> anyhow::Result<Self> {
        Ok(Preview {
            config,
            names: Names::of(config)?,
            info: ConnInfo::resolve(&config.postgres, env)?,
            limit,
        })
    }

    /// Writes the records that wait in the slot now.
    pub async fn read_slot(&self, output: impl Output) -> anyhow::Result<SlotReport> {
        let Preview {
            config,
            names,
            info,
            ..
        } = self;
        let client = sql::connect(info, APPLICATION).await?;
        let mut facts = query_facts(&client, names, &info.user).await?;
        History::complete_or_warn(info, &mut facts).await;
        check_primary(&facts)?;
        for warning in fit_to_run(&facts, names)? {
            warn!("{warning}");
        }
        if let Some(first) = facts.to_publish() {
            info!(
                "`walpost run` first publishes rows of {}, which `walpost preview --from-table` shows",
                first.outbox
            );
        }

        let mut copy =
            SlotCopy::open(config, (info, &client), (names, &facts), APPLICATION).await?;
        // The copy begins before this LSN. What commits later belongs to the next preview.
        let target = copy.end_of_wal().await?;
        let mut stream = RecordStream::new(config, output, self.limit);
        stream.set_timeline(facts.server.timeline);
        stream.read(&mut copy, Some(target)).await?;
        // The reader of the output may be slow, and the copy retains WAL until its connection ends.
        drop(copy);
        let records = stream.records();
        stream.finish().await?;
        Ok(SlotReport {
            slot: names.slot.clone(),
            records,
        })
    }

    /// Writes records as they commit, until the limit, a signal or the timeout.
    pub async fn follow(
        &self,
        timeout: Option<Duration>,
        output: impl Output,
    ) -> anyhow::Result<FollowReport> {
        follow::follow(self, timeout, output).await
    }

    /// Prints the records of each table's newest rows.
    pub async fn read_tables(&self, print: Say) -> anyhow::Result<()> {
        table::read_newest_rows(self, print).await
    }
}

fn check_primary(facts: &SlotFacts) -> Result<(), Stop> {
    if facts.server.in_recovery {
        let text = "the server is a standby: run `walpost preview` against the primary";
        return Err(stop!(Exit::Error, "{text}"));
    }
    Ok(())
}
