//! `walpost init` of a database that only has consumers: the schema, and nothing that replication needs.

use serde_json::json;
use tokio::time::Instant;

use super::script_options;
use crate::{
    base::error::Exit,
    cli,
    commands::output::{Out, print},
    config::Config,
    os::env::Env,
    postgres::{
        admin::{
            dump,
            install::{Place, installed_version, make_schema},
            script,
        },
        client::{conninfo::ConnInfo, sql},
        lock,
    },
    stop,
};

pub async fn init(config: &Config, env: &Env, options: &cli::Init) -> anyhow::Result<Exit> {
    let of_publishers = [
        ("--create-table", options.create_table),
        ("--accept-publication", options.accept_publication),
        ("--include-existing", options.include_existing),
        ("--force", options.force),
        ("--failover", options.failover),
        ("--from-slot", options.from_slot.is_some()),
    ];
    if let Some((flag, _)) = of_publishers.iter().find(|(_, is_set)| *is_set) {
        return Err(stop!(
            Exit::Usage,
            "{flag} is for a table that is published, and the configuration has no `[[outbox]]`"
        )
        .into());
    }
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(options.json);
    if options.print_sql {
        print(&script::for_consumers(
            &info,
            script_options(options).runner,
        ))?;
        return Ok(Exit::Done);
    }
    let client = sql::connect(&info, "walpost:init").await?;
    sql::set_lock_timeout(&client, options.timeout).await?;
    lock::take_for_setup(&client, Instant::now() + options.timeout, "--timeout").await?;
    let version = installed_version(&client).await?;
    let place = Place {
        role: &info.user,
        database: &info.database,
    };
    let made = make_schema(&client, version, &place, "walpost init").await?;
    match &made {
        Some(made) => out.print_line(made)?,
        None => out.print_line("schema walpost is ready; nothing was changed")?,
    }
    out.print_line("`walpost check` shows whether a consumer lacks its handler or a privilege")?;
    if let Some(warning) = dump::owner_warning(&client, config).await? {
        tracing::warn!("{warning}");
    }
    out.object(&json!({ "changed": made.is_some() }))?;
    Ok(Exit::Done)
}
