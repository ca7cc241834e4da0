//! `walpost cleanup`: turns the flags into options for [`crate::tools::cleanup`], and prints its report.

use serde_json::json;

use super::output::{Out, agreed};
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    os::env::Env,
    tools::cleanup::{self, Options},
};

pub async fn cleanup(config: &Config, env: &Env, flags: &cli::Cleanup) -> anyhow::Result<Exit> {
    let out = Out::new(flags.json);
    let options = Options {
        table: flags.table.clone(),
        dry_run: flags.dry_run,
        before_slot: flags.before_slot,
        within: flags.within,
    };
    let confirm = |table: &str, rows| Ok(flags.yes || ask(table, rows)?);
    let report = cleanup::cleanup(config, env, &options, confirm, out.say()).await?;
    out.object(&json!({"slot": report.slot, "outboxes": report.tables}))?;
    Ok(if report.is_interrupted {
        Exit::Grace
    } else {
        Exit::Done
    })
}

fn ask(table: &str, rows: u64) -> anyhow::Result<bool> {
    let question = format!(
        "{table} has {rows} rows that walpost may not have published. Remove them for good?"
    );
    let unasked = "walpost cleanup --before-slot --yes";
    agreed(&question, "the table's name", table, unasked)
}
