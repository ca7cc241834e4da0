//! `walpost status`: prints the report of [`crate::tools::status`], once or repeatedly.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use anyhow::Context as _;
use tokio::time::sleep;
use tracing::warn;

use super::output::{self, Out, TO_STDOUT};
use crate::{
    base::{command_line::complete_in_json, error::Exit},
    cli,
    config::Config,
    os::{env::Env, terminal::shown},
    tools::status::{ConsumerReader, Reading, Report, StatusReader, StopDetail, check_live, text},
};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);

pub async fn status(config: &Config, env: &Env, flags: &cli::Status) -> anyhow::Result<Exit> {
    if flags.live {
        check_live(&config.http.listen).await?;
        output::print("live")?;
    } else if config.outbox.is_empty() {
        show_consumers(config, env, flags).await?;
    } else {
        show_publisher(config, env, flags).await?;
    }
    Ok(Exit::Done)
}

/// Once `--watch` has printed a report, a failure is only a warning.
async fn show_publisher(config: &Config, env: &Env, flags: &cli::Status) -> anyhow::Result<()> {
    let detail = if flags.json {
        StopDetail::CauseAndFix
    } else {
        StopDetail::Cause
    };
    let mut reader = StatusReader::new(config, env, detail)?;
    let mut has_printed = false;
    loop {
        let Reading { report, health } = reader.read().await;
        if let Some(report) = &report {
            print(report, flags).context(TO_STDOUT)?;
            has_printed = true;
            for warning in report.wal_warnings(config.wal.warn_before) {
                warn!("{warning}");
            }
        }
        match health {
            Ok(()) if flags.watch => {}
            Ok(()) => return Ok(()),
            Err(error) if !has_printed => {
                Out::new(flags.json).print_steps(&error);
                return Err(error);
            }
            Err(error) if flags.watch => warn!("{error:#}"),
            Err(error) => return Err(error),
        }
        sleep(WATCH_INTERVAL).await;
    }
}

fn print(report: &Report, flags: &cli::Status) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if flags.json {
        let json = serde_json::to_string(report)?;
        return writeln!(out, "{}", shown(&complete_in_json(&json)));
    }
    if flags.watch && out.is_terminal() {
        // This clears the screen and moves the cursor to its top.
        write!(out, "\x1b[2J\x1b[H")?;
    }
    writeln!(out, "{}", shown(&text::publisher(report, layout(flags))))?;
    // A file or a pipe keeps every report, so an empty line separates them.
    if flags.watch { writeln!(out) } else { Ok(()) }
}

/// A file or a pipe gets whole lines, so that a search finds each message.
fn layout(flags: &cli::Status) -> text::Layout {
    let size = console::Term::stdout().size_checked();
    text::Layout {
        is_verbose: flags.verbose,
        columns: size.map(|(_, columns)| columns.into()),
    }
}

async fn show_consumers(config: &Config, env: &Env, flags: &cli::Status) -> anyhow::Result<()> {
    let reader = ConsumerReader::new(config, env)?;
    loop {
        let consumers = reader.read().await?;
        let report = if flags.json {
            serde_json::json!({ "consumers": consumers }).to_string()
        } else {
            text::consumers(&consumers, layout(flags))
        };
        writeln!(io::stdout(), "{}", shown(&report))?;
        if !flags.watch {
            return Ok(());
        }
        sleep(WATCH_INTERVAL).await;
    }
}
