//! `walpost drain`: prints the report of [`crate::tools::drain`].

use super::output::Out;
use crate::{base::error::Exit, cli, config::Config, os::env::Env, stop, tools::drain};

pub async fn drain(config: &Config, env: &Env, flags: &cli::Drain) -> anyhow::Result<Exit> {
    let report = drain::drain(config, env, flags.timeout).await?;
    let out = Out::new(flags.json);
    out.object(&report)?;
    let slot = &report.slot;
    if let Some(obstacle) = &report.obstacle {
        return Err(stop!(
            Exit::Grace,
            "slot {slot} is not drained after {:?}: {obstacle}. `walpost status` shows the progress",
            flags.timeout
        )
        .into());
    }
    out.print_line(&format!(
        "slot {slot} is drained: everything committed up to {} is confirmed",
        report.target_lsn
    ))?;
    if let Some(count @ 1..) = report.open_dead_letters {
        let are = if count == 1 {
            "is a dead letter"
        } else {
            "are dead letters"
        };
        out.print_line(&format!(
            "{count} of its events {are} and not published: see `walpost dead-letters list`. Dead letters stay in walpost.dead_letter, \
             also after `walpost uninstall`, an upgrade and `walpost init`"
        ))?;
    }
    Ok(Exit::Done)
}
