//! `walpost run`: publishes until a signal or a fatal error.

use crate::{base::error::Exit, cli, config::Config, os::env::Env, pipeline::OnStop, service};

pub async fn run(config: Config, env: &Env, options: &cli::Run) -> anyhow::Result<Exit> {
    let on_stop = if options.exit_on_stop {
        OnStop::Exit
    } else {
        OnStop::Halt
    };
    service::publish(config, env, on_stop).await?;
    Ok(Exit::Done)
}
