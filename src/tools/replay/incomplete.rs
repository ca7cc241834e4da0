//! Says what a replay means that has not published all its rows, and how to repeat it.

use crate::{
    base::{
        command_line::{CommandLine, walpost},
        error::Exit,
    },
    cli,
    config::{Config, Outbox},
    postgres::client::quote::table,
    stop,
};

/// Adds the consequence and the command to the error of a replay that may have sent rows.
pub fn explain(
    error: &anyhow::Error,
    config: &Config,
    outbox: &Outbox,
    options: &cli::Replay,
) -> anyhow::Error {
    let compaction = match config.rabbitmq {
        Some(_) => "",
        None => ", and a compacted topic then keeps only that one",
    };
    let fix = format!(
        "Once the cause is repaired, run the whole replay again: `{}`",
        command(outbox, options)
    );
    let stop = stop!(
        Exit::of(error),
        "{error:#}. An old event may now be the last of its key{compaction}"
    );
    stop.with_fix(". ", &fix).into()
}

/// Times are absolute, because an age such as `2h` would select other rows by then.
fn command(outbox: &Outbox, options: &cli::Replay) -> CommandLine {
    let bounds = &options.bounds;
    walpost("replay")
        .option("--table", table(&outbox.table))
        .option_if("--key", options.key.as_ref())
        .option_if("--topic", options.topic.as_ref())
        .option_if("--where", options.condition.as_ref())
        .option_if("--from", options.from)
        .option_if("--to", bounds.to)
        .option_if("--from-seq", bounds.from_seq)
        .option_if("--to-seq", bounds.to_seq)
        .option_if("--rate", options.rate.map(|rate| format!("{rate}/s")))
        .words_if(options.force, "--force")
}
