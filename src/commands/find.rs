//! `walpost find`: where one event is.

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
    let answer = audit::find(config, &info, &options.event_id, limits).await?;
    match options.json {
        true => Out::new(true).object(&answer)?,
        false => Out::new(false).print_line(&answer.to_string())?,
    }
    Ok(if answer.is_fault() {
        Exit::Findings
    } else {
        Exit::Done
    })
}
