//! Says what a replay means that has not published all its rows, and how to repeat it.

use crate::{
    base::{
        command_line::{shell_word, walpost},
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
fn command(outbox: &Outbox, options: &cli::Replay) -> String {
    let bounds = &options.bounds;
    let mut command = walpost(&format!(
        "replay --table {}",
        shell_word(&table(&outbox.table))
    ));
    for (flag, value) in [
        ("key", options.key.clone()),
        ("topic", options.topic.clone()),
        ("from", options.from.map(|time| time.to_string())),
        ("to", bounds.to.map(|time| time.to_string())),
        ("from-seq", bounds.from_seq.map(|number| number.to_string())),
        ("to-seq", bounds.to_seq.map(|number| number.to_string())),
        ("rate", options.rate.map(|rate| format!("{rate}/s"))),
    ] {
        if let Some(value) = value {
            // Without `=` a leading dash would begin a flag.
            let between = if value.starts_with('-') { '=' } else { ' ' };
            command += &format!(" --{flag}{between}{}", shell_word(&value));
        }
    }
    if options.force {
        command += " --force";
    }
    command
}
