//! `walpost init`: prepares a database for a publisher, or only for [`consumers`].
//!
//! [`slot::init`] plans and applies the changes for a publisher, with the steps that it shares with
//! `recover`. This file then looks for what the operator still has to do.

pub mod consumers;
mod report;

use self::report::Report;
use super::{
    check::{missing_shards, warn_of_shards},
    slot::{self, Setup, plan::init::Options},
};
use crate::{base::problem::warn_of, config::Config, postgres::admin::dump};

pub async fn init<'a>(
    setup: &'a Setup,
    config: &Config,
    options: &Options,
) -> anyhow::Result<Report<'a>> {
    let mut changes = slot::init(setup, config, options).await?;
    let facts = setup.facts().await?;
    warn_of_shards(setup.client(), setup.names(), &facts).await;
    let missing = missing_shards(setup.client(), setup.names(), &facts).await;
    changes.problems.extend(missing);
    if let Some(warning) = dump::owner_warning(setup.client(), config).await? {
        changes.problems.push(warn_of(warning));
    }
    Ok(Report::new(setup.names(), &facts, changes))
}
