//! `walpost init` for a database that only has consumers. They need the schema, but no replication.

use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use crate::{
    config::Config,
    postgres::{
        admin::{
            dump,
            install::{Place, installed_version, make_schema},
        },
        client::{conninfo::ConnInfo, sql},
        lock,
    },
    tools::slot::Say,
};

/// The object of `--json`.
#[derive(Serialize)]
pub struct Report {
    changed: bool,
}

/// Creates or migrates schema `walpost`. `timeout` limits each wait for a lock.
pub async fn init(
    config: &Config,
    info: &ConnInfo,
    timeout: Duration,
    say: Say,
) -> anyhow::Result<Report> {
    let client = sql::connect(info, "walpost:init").await?;
    sql::set_lock_timeout(&client, timeout).await?;
    lock::take_for_setup(
        &client,
        lock::Caller::Operator,
        Instant::now() + timeout,
        "--timeout",
    )
    .await?;
    let version = installed_version(&client).await?;
    let place = Place {
        role: &info.user,
        database: &info.database,
    };
    let change = make_schema(&client, version, &place, "walpost init", timeout).await?;
    match &change {
        Some(change) => say(change)?,
        None => say("schema walpost is ready; nothing was changed")?,
    }
    say("`walpost check` shows whether a consumer lacks its handler or a privilege")?;
    if let Some(warning) = dump::owner_warning(&client, config).await? {
        tracing::warn!("{warning}");
    }
    Ok(Report {
        changed: change.is_some(),
    })
}
