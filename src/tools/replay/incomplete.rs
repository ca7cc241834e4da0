//! Explains the consequence of a replay that has not published all its rows, and how to repeat it.

use super::Options;
use crate::{
    base::{
        command_line::{CommandLine, walpost},
        error::Exit,
    },
    config::{Config, Outbox},
    postgres::client::quote::table,
    stop,
};

/// Adds the consequence and the command to the error of a replay that may have sent rows.
pub fn explain(
    error: &anyhow::Error,
    config: &Config,
    outbox: &Outbox,
    options: &Options,
) -> anyhow::Error {
    let compaction = match config.rabbitmq {
        Some(_) => "",
        None => ", and a compacted topic then keeps only that one",
    };
    let fix = format!(
        "Once the cause is repaired, run the whole replay again: `{}`",
        command_line(outbox, options)
    );
    let stop = stop!(
        Exit::of(error),
        "{error:#}. An old event may now be the last of its key{compaction}"
    );
    stop.with_fix(". ", &fix).into()
}

/// Returns the replay's command line. Times are absolute, because an age such as `2h` would select other rows by then.
pub fn command_line(outbox: &Outbox, options: &Options) -> CommandLine {
    let command = walpost("replay")
        .option("--table", table(&outbox.table))
        .option_if("--key", options.key.as_ref())
        .option_if("--topic", options.topic.as_ref())
        .option_if("--where", options.condition.as_ref())
        .option_if("--from", options.from)
        .option_if("--to", options.to)
        .option_if("--from-seq", options.from_seq)
        .option_if("--to-seq", options.to_seq)
        .option_if("--rate", options.rate.map(|rate| format!("{rate}/s")))
        .words_if(options.force, "--force")
        .words_if(options.dry_run, "--dry-run");
    match options.answer {
        Some(answer) => answer.add_to(command),
        None => command,
    }
}
