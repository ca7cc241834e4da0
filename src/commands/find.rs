//! `walpost find`: where one event is, or the newest ones of a key.

use std::fmt::Display;

use serde::Serialize;

use crate::{
    base::error::Exit,
    cli,
    commands::output::Out,
    config::Config,
    os::env::Env,
    postgres::client::conninfo::ConnInfo,
    tools::audit::{self, Limits},
};

pub async fn find(config: &Config, env: &Env, options: &cli::Find) -> anyhow::Result<Exit> {
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let limits = Limits {
        within: options.timeout,
        searches_all_records: options.all,
    };
    let is_fault = if let Some(key) = &options.key {
        let answer = audit::find_key(config, &info, key, limits).await?;
        print(&answer, options)?;
        answer.is_fault()
    } else {
        let event_id = options.event_id.as_deref().unwrap_or_default();
        let answer = audit::find(config, &info, event_id, limits).await?;
        print(&answer, options)?;
        answer.is_fault()
    };
    Ok(if is_fault { Exit::Findings } else { Exit::Done })
}

fn print(answer: &(impl Serialize + Display), options: &cli::Find) -> anyhow::Result<()> {
    let out = Out::new(options.json);
    if options.json {
        out.object(answer)?;
    } else {
        out.print_line(&answer.to_string())?;
    }
    Ok(())
}
