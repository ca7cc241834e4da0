//! How far a long piece of work is: a bar on a terminal, a line every few seconds elsewhere.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};
use tokio_postgres::Client;
use tracing::{info, warn};

use crate::{
    postgres::{
        admin::activity::has_publisher,
        lock,
        slot::{diagnosis::fit_to_run, facts::Names, query::query_facts},
    },
    tools::progress::ShowsProgress,
};

/// Between two lines about the progress, where there is no terminal.
const REPORT_EVERY: Duration = Duration::from_secs(5);

const POLL_EVERY: Duration = Duration::from_secs(1);

/// Both on stderr.
pub struct Progress {
    bar: Option<ProgressBar>,
    total: u64,
    unit: &'static str,
    doing: &'static str,
    reported_at: Instant,
}

impl Progress {
    pub fn new(total: u64) -> anyhow::Result<Progress> {
        Progress::of(total, "rows", "publishing rows of the table")
    }

    pub fn of(total: u64, unit: &'static str, doing: &'static str) -> anyhow::Result<Progress> {
        let style =
            format!("{{bar:40}} {{human_pos}}/{{human_len}} {unit}, {{per_sec}}, {{eta}} left");
        let style = ProgressStyle::with_template(&style).context("progress bar")?;
        let bar = io::stderr()
            .is_terminal()
            .then(|| ProgressBar::new(total).with_style(style));
        Ok(Progress {
            bar,
            total,
            unit,
            doing,
            reported_at: Instant::now(),
        })
    }

    pub fn report(&mut self, rows: u64) {
        match &self.bar {
            Some(bar) => bar.set_position(rows),
            None if self.reported_at.elapsed() >= REPORT_EVERY => {
                self.reported_at = Instant::now();
                match self.unit {
                    "rows" => info!(rows, of = self.total, "{}", self.doing),
                    _ => info!(records = rows, of = self.total, "{}", self.doing),
                }
            }
            None => {}
        }
    }

    pub fn end(self) {
        if let Some(bar) = self.bar {
            bar.finish_and_clear();
        }
    }
}

impl ShowsProgress for Option<Progress> {
    fn begin(&mut self, total: u64, unit: &'static str, doing: &'static str) -> anyhow::Result<()> {
        self.end();
        *self = Some(Progress::of(total, unit, doing)?);
        Ok(())
    }

    fn set_done(&mut self, done: u64) {
        if let Some(progress) = self {
            progress.report(done);
        }
    }

    fn end(&mut self) {
        self.take().into_iter().for_each(Progress::end);
    }
}

/// On a terminal, and while a publisher runs: shows how far it is with the rows that were just requested.
/// May be interrupted; the publisher goes on.
pub async fn follow(client: &Client, names: &Names, role: &str) -> anyhow::Result<()> {
    if !io::stderr().is_terminal() {
        return Ok(());
    }
    lock::release_for_setup(client).await?;
    let mut progress: Option<Progress> = None;
    let stop = loop {
        let facts = query_facts(client, names, role).await?;
        let Some(backfill) = facts.to_publish().filter(|_| !facts.state.is_absent()) else {
            break None;
        };
        if !has_publisher(client, &names.slot).await? {
            break None;
        }
        if let Err(stop) = fit_to_run(&facts, names) {
            break Some(stop.to_string());
        }
        if let Some(halt) = facts.state.halt() {
            break Some(halt.reason.clone());
        }
        // The publisher counts the rows of each table when it begins that table.
        if let Some(left) = backfill.rows_left {
            let total = backfill.rows_sent + left;
            if let Some(outdated) = progress.take_if(|progress| progress.total != total) {
                outdated.end();
            }
            let progress = match &mut progress {
                Some(progress) => progress,
                none => none.insert(Progress::new(total)?),
            };
            progress.report(backfill.rows_sent);
        }
        tokio::time::sleep(POLL_EVERY).await;
    };
    if let Some(progress) = progress {
        progress.end();
    }
    if let Some(why) = stop {
        warn!("the request is written, but the publisher has stopped: {why}");
    }
    Ok(())
}
