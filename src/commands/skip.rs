//! `walpost skip`.

use crate::{
    base::error::Exit, cli, commands::output::Out, config::Config, os::env::Env,
    postgres::client::conninfo::ConnInfo, tools::slot,
};

pub async fn skip(config: &Config, env: &Env, flags: &cli::Skip) -> anyhow::Result<Exit> {
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(flags.json);
    let transaction = (flags.transaction, flags.reason.as_str());
    out.object(&slot::skip(config, &info, transaction, flags.force, out.say()).await?)?;
    Ok(Exit::Done)
}
