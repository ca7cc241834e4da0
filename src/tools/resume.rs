//! `walpost resume`: shows why the publisher stands still, and lets it go on.

use serde_json::json;

use crate::{
    base::error::Exit,
    cli,
    commands::output::Out,
    config::Config,
    os::env::Env,
    postgres::{
        client::{conninfo::ConnInfo, sql},
        slot::{
            diagnosis::fit_to_run, facts::Names, health::initialised, query::query_facts,
            store::SlotStore, timeline::History,
        },
    },
};

pub async fn resume(config: &Config, env: &Env, options: &cli::Resume) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let client = sql::connect(&info, "walpost:resume").await?;
    let mut facts = query_facts(&client, &names, &info.user).await?;
    History::complete_or_warn(&info, &mut facts).await;
    initialised(&facts, &names)?;
    let halt = SlotStore::new(&client, &names.slot).lift_halt().await?;
    let (out, slot) = (Out::new(options.json), &names.slot);
    match &halt {
        None => out.print_line(&format!("slot {slot}: the publisher was not stopped by an event; nothing to resume"))?,
        Some(halt) => out.print_line(&format!(
            "slot {slot}: stopped since {}: {}\nIt goes on now: a running `walpost run` within seconds, otherwise its next start",
            halt.at, halt.reason
        ))?,
    }
    if let Err(stop) = fit_to_run(&facts, &names) {
        tracing::warn!("the publisher cannot go on yet: {stop}");
    }
    out.object(&json!({
        "slot": slot,
        "resumed": halt.is_some(),
        "stopped_at": halt.as_ref().map(|halt| halt.at),
        "reason": halt.as_ref().map(|halt| &halt.reason),
    }))?;
    Ok(Exit::Done)
}
