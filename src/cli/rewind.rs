//! `walpost rewind`: which consumer, and how far back.

use clap::Args;

use crate::{base::time::parse_time, tools::rewind::RewindTarget};

#[derive(Clone, Debug, Args)]
pub struct Rewind {
    /// The consumer, with all its topics; NAME:TOPIC is one topic of it
    #[arg(long, value_name = "NAME")]
    pub consumer: String,

    /// Begin at the first record with this timestamp or a later one: "2026-01-02 03:04" (UTC unless it has an offset), a day, or an age such as 2h; earliest is the topic's first record
    #[arg(long, value_name = "TIME|earliest", value_parser = target)]
    pub to: RewindTarget,

    /// Count the events that would be applied again, and change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

fn target(text: &str) -> Result<RewindTarget, String> {
    if text.trim().eq_ignore_ascii_case("earliest") {
        return Ok(RewindTarget::Earliest);
    }
    parse_time(text)
        .map(RewindTarget::Time)
        .map_err(|why| format!("{why}. For the topic's first record, write earliest"))
}
