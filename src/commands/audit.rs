//! `walpost audit`: the outbox tables against their topics, or the topics against what a consumer has applied.

mod lines;

use super::{output::Out, progress::Progress};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        time::TimeRange,
    },
    cli,
    config::Config,
    os::env::Env,
    stop,
    tools::audit::{AuditRun, Options, Window, audit_consumer},
};

pub async fn audit(config: &Config, env: &Env, flags: &cli::Audit) -> anyhow::Result<Exit> {
    if let Some(name) = &flags.consumer {
        return audit_of_consumer(config, env, name, flags).await;
    }
    if let ([], [first, ..]) = (config.outbox.as_slice(), config.consumer.as_slice()) {
        let command = walpost("audit").option("--consumer", &first.name);
        let why = "the configuration has no `[[outbox]]`";
        return Err(stop!(Exit::Usage, "{why}: `{command}` audits a consumer").into());
    }
    let audit = AuditRun::new(config)?;
    let options = options(flags)?;
    let table = flags.table.as_ref();
    let mut progress: Option<Progress> = None;
    let report = audit
        .run(env, table, options, flags.out.clone(), &mut progress)
        .await?;
    Out::new(flags.json).object(&report)?;
    lines::print(&report, flags)?;
    let mut outboxes = report.outboxes.iter();
    if outboxes.clone().any(|outbox| !outbox.faults.is_empty()) {
        return Ok(Exit::Findings);
    }
    match outboxes.find_map(|outbox| outbox.incomplete.as_ref()) {
        Some(it) => Err(stop!(it.exit, "the audit is incomplete: {}", it.cause).into()),
        None => Ok(Exit::Done),
    }
}

async fn audit_of_consumer(
    config: &Config,
    env: &Env,
    name: &str,
    flags: &cli::Audit,
) -> anyhow::Result<Exit> {
    let mut progress: Option<Progress> = None;
    let report = audit_consumer(
        config,
        env,
        name,
        options(flags)?,
        flags.out.clone(),
        &mut progress,
    )
    .await?;
    Out::new(flags.json).object(&report)?;
    lines::print_consumer(&report, flags)?;
    if report.counts.missing > 0 {
        return Ok(Exit::Findings);
    }
    match report.incomplete {
        Some(error) => Err(error.context("the audit is incomplete")),
        None => Ok(Exit::Done),
    }
}

fn options(flags: &cli::Audit) -> Result<Options, Stop> {
    TimeRange::new(flags.from, flags.bounds.to).map_err(|why| stop!(Exit::Usage, "{why}"))?;
    let window = match (flags.bounds.from_seq, flags.bounds.to_seq) {
        (Some(from), Some(to)) if from > to => {
            return Err(stop!(
                Exit::Usage,
                "--from-seq {from} is above --to-seq {to}: swap the two numbers"
            ));
        }
        (None, None) if flags.from.is_none() && flags.bounds.to.is_none() => None,
        (None, None) => Some(Window::Times {
            from: flags.from,
            to: flags.bounds.to,
        }),
        (from, to) => Some(Window::Numbers { from, to }),
    };
    Ok(Options {
        window,
        compares_values: flags.values,
        examples: flags.examples.into(),
        lists_all_faults: flags.out.is_some(),
        memory_bytes: flags.memory,
    })
}
