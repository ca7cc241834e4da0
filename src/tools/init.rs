//! `walpost init`: prepares a database for a publisher, or only for [`consumers`].
//!
//! [`slot::init`] plans and applies the changes for a publisher, with the steps that it shares with
//! `recover`. This file first refuses a harmful `mark_sent`, and afterwards looks for
//! what the operator still has to do.

pub mod consumers;
mod report;

use self::report::Report;
use super::{
    check::{missing_shards, missing_wal_limit, warn_of_shards},
    slot::{self, Setup, plan::init::Options},
};
use crate::{
    base::problem::warn_of,
    config::{Config, mappings},
    postgres::{
        admin::dump,
        outbox::{
            harmful_marks::{self, Scope},
            reader::Reader,
        },
    },
};

pub async fn init<'a>(
    setup: &'a Setup,
    config: &Config,
    options: &Options,
) -> anyhow::Result<Report<'a>> {
    refuse_harmful_marks(setup, config).await?;
    let mut changes = slot::init(setup, config, options).await?;
    let facts = setup.facts().await?;
    warn_of_shards(setup.client(), setup.names(), &facts).await;
    let missing = missing_shards(setup.client(), setup.names(), &facts).await;
    changes.problems.extend(missing);
    if let Some(warning) = dump::owner_warning(setup.client(), config).await? {
        changes.problems.push(warn_of(warning));
    }
    changes
        .problems
        .extend(missing_wal_limit(&facts).map(warn_of));
    Ok(Report::new(setup.names(), &facts, changes))
}

async fn refuse_harmful_marks(setup: &Setup, config: &Config) -> anyhow::Result<()> {
    if !config.outbox.iter().any(|outbox| outbox.marks_rows()) {
        return Ok(());
    }
    let client = setup.connect_for_reading().await?;
    for mapping in mappings(config)?.iter().filter(|it| it.mark_sent.is_some()) {
        let reader = Reader::describe_on(client.clone(), setup.conninfo(), mapping).await?;
        let refusals = harmful_marks::find(&reader, Scope::Application).await?;
        if let Some(refusal) = refusals.into_iter().next() {
            return Err(refusal.into());
        }
    }
    Ok(())
}
