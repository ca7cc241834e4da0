//! `walpost preview`: prints the records that [`crate::tools::preview`] reads, one line of JSON each.

mod printer;

use tracing::info;

use self::printer::Printer;
use super::output::print;
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    os::{env::Env, terminal::quantity},
    stop,
    tools::preview::{FollowReport, Interruption, Preview},
};

pub async fn preview(config: &Config, env: &Env, flags: &cli::Preview) -> anyhow::Result<Exit> {
    let preview = Preview::new(config, env, flags.limit)?;
    if flags.follow {
        let report = preview.follow(flags.timeout, Printer::unbuffered()).await?;
        return exit_of_follow(&report, flags.limit);
    }
    if flags.from_table {
        preview.read_tables(print).await?;
    } else {
        let report = preview.read_slot(Printer::buffered()).await?;
        if report.records == 0 {
            info!("no event waits in slot {}", report.slot);
        }
    }
    Ok(Exit::Done)
}

/// Without `--limit`, a signal is the regular end of `--follow`.
fn exit_of_follow(report: &FollowReport, limit: Option<u64>) -> anyhow::Result<Exit> {
    let records = match limit {
        Some(limit) => format!("{} of {}", report.records, quantity(limit, "record")),
        None => quantity(report.records, "record"),
    };
    match report.interruption {
        None => Ok(Exit::Done),
        Some(Interruption::Signal) if limit.is_none() => Ok(Exit::Done),
        Some(Interruption::Signal) => Err(stop!(Exit::Grace, "interrupted after {records}").into()),
        Some(Interruption::Timeout) => Err(stop!(
            Exit::Grace,
            "--timeout expired after {records} from {}",
            report.source
        )
        .into()),
    }
}
