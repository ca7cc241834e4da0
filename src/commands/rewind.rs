//! `walpost rewind`: prints the plan of [`crate::tools::rewind`], asks, and applies it.

use super::{
    output::{Out, agreed},
    progress::Progress,
};
use crate::{
    base::{command_line::walpost, error::Exit},
    cli,
    config::Config,
    os::env::Env,
    postgres::client::conninfo::ConnInfo,
    stop,
    tools::rewind::Rewind,
};

pub async fn rewind(config: &Config, env: &Env, flags: &cli::Rewind) -> anyhow::Result<Exit> {
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let is_json = false;
    let out = Out::new(is_json);
    let name = &flags.consumer;
    let mut progress: Option<Progress> = None;
    let rewind = Rewind::plan(config, &info, name, flags.to, &mut progress).await?;
    for line in rewind.describe() {
        out.print_line(&line)?;
    }
    if flags.dry_run || rewind.is_empty() {
        out.print_line("nothing was changed")?;
        return Ok(Exit::Done);
    }
    if !flags.yes && !agreed("Rewind it?", "the consumer's name", name, "--yes")? {
        return Err(stop!(Exit::Error, "nothing was changed").into());
    }
    rewind.apply(&mut progress).await?;
    // Without `--`, a leading dash would begin a flag.
    let consume = if name.starts_with('-') {
        "consume --"
    } else {
        "consume"
    };
    let start = walpost(consume).value(name).inline();
    out.print_line(&format!(
        "consumer {name} is rewound: {start} applies the events"
    ))?;
    Ok(Exit::Done)
}
