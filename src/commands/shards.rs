//! Says that a command applies to one shard, or that it needs all of them.

use crate::{
    base::error::{Exit, Stop},
    cli::Command,
    config::Config,
    os::env::Setting,
    stop,
};

/// Returns the shard that the configuration names. `1/1` counts too: it says that no shard is meant.
pub fn named(config: &Config, settings: &[Setting]) -> Option<String> {
    let is_set =
        |one: &Setting| one.key == "postgres.shard" && one.value.as_deref() != Some("\"\"");
    let shard = config.postgres.shard.map(|shard| shard.to_string());
    shard.or_else(|| settings.iter().any(is_set).then(|| "1/1".into()))
}

/// Says that a command leaves the other shards out, or refuses one that needs all rows.
pub fn announce(config: &Config, command: &Command) -> Result<(), Stop> {
    let Some(shard) = config.postgres.shard else {
        return Ok(());
    };
    match command {
        Command::Shadow(_) => {
            return Err(stop!(
                Exit::Usage,
                "a connector publishes the rows of all shards: run `walpost shadow` without `postgres.shard`"
            ));
        }
        Command::Audit(flags) if flags.consumer.is_some() => {}
        Command::Recover(_)
        | Command::Preview(_)
        | Command::Audit(_)
        | Command::Drain(_)
        | Command::DeadLetters(_)
        | Command::Replay(_)
        | Command::Skip(_)
        | Command::Uninstall(_) => {
            tracing::info!("this command applies to shard {shard} only; each shard needs its own");
        }
        _ => {}
    }
    Ok(())
}
