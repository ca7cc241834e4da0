//! `walpost run`: publishes until a signal or a fatal error.

use crate::{
    base::error::Exit,
    cli,
    config::{Config, kafka},
    os::env::Env,
    pipeline::OnFatal,
    service,
};

pub async fn run(config: Config, env: &Env, options: &cli::Run) -> anyhow::Result<Exit> {
    // At a fatal error that an operator can repair, the publisher *halts* by default: it stays alive,
    // but is not ready until the repair. With `--exit-on-stop` it exits instead.
    let on_fatal = if options.exit_on_stop {
        OnFatal::Exit
    } else {
        OnFatal::Halt
    };
    if let Some(partitioner) = kafka::other_partitioner(&config.kafka) {
        tracing::warn!("{partitioner}");
    }
    service::publish(config, env, on_fatal).await?;
    Ok(Exit::Done)
}
