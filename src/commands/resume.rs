//! `walpost resume`: prints the report of [`crate::tools::resume`].

use serde_json::json;

use super::output::Out;
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    os::env::Env,
    tools::resume::{self, Report},
};

pub async fn resume(config: &Config, env: &Env, flags: &cli::Resume) -> anyhow::Result<Exit> {
    let Report {
        slot,
        halt,
        obstacle,
    } = resume::resume(config, env).await?;
    let out = Out::new(flags.json);
    match &halt {
        None => out.print_line(&format!("slot {slot}: the publisher was not stopped by an event; nothing to resume"))?,
        Some(halt) => out.print_line(&format!(
            "slot {slot}: stopped since {}: {}\nIt goes on now: a running `walpost run` within seconds, otherwise its next start",
            halt.at, halt.reason
        ))?,
    }
    if let Some(stop) = obstacle {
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
