//! `walpost consume`: applies the events of a topic until a signal or a fatal error.

use crate::{base::error::Exit, cli, config::Config, os::env::Env, service};

pub async fn consume(config: &Config, env: &Env, options: &cli::Consume) -> anyhow::Result<Exit> {
    let mut names = options.names.clone();
    if options.all {
        names.extend(config.consumer.iter().map(|one| one.name.clone()));
    }
    service::consume(config, env, &names, options.accept_gap).await?;
    Ok(Exit::Done)
}
