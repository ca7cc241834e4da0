//! `walpost consume`: applies the events of a topic until a signal or a fatal error.

use crate::{cli, config::Config, env::Env, error::Exit, service};

pub async fn consume(config: &Config, env: &Env, options: &cli::Consume) -> anyhow::Result<Exit> {
    service::consume(config, env, options.name.as_deref(), options.accept_gap).await?;
    Ok(Exit::Done)
}
