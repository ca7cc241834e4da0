//! How far a long piece of work is: a bar on a terminal, a line every few seconds elsewhere.

use std::{
    fmt,
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use indicatif::{HumanCount, ProgressBar, ProgressState, ProgressStyle};
use tracing::info;

use crate::tools::progress::ShowsProgress;

/// Between two lines about the progress, where there is no terminal.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Both on stderr.
pub struct Progress {
    bar: Option<ProgressBar>,
    total: u64,
    unit: &'static str,
    doing: &'static str,
    reported_at: Instant,
}

impl Progress {
    fn of(total: u64, unit: &'static str, doing: &'static str) -> anyhow::Result<Progress> {
        let style =
            format!("{{bar:30}} {{human_pos}}/{{human_len}} {unit}, {{rate}}/s, {{eta}} left");
        let style = ProgressStyle::with_template(&style).context("progress bar")?;
        // The library's own rate has four decimals.
        let style = style.with_key("rate", |state: &ProgressState, out: &mut dyn fmt::Write| {
            let _ = write!(out, "{}", HumanCount(state.per_sec().round() as u64));
        });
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

    fn report(&mut self, rows: u64) {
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

    fn end(self) {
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

    fn is_watched(&self) -> bool {
        io::stderr().is_terminal()
    }
}
