//! `walpost replay`: turns the flags into options for [`crate::tools::replay`], and prints its report.

use super::{output::Out, progress::Progress};
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    os::env::Env,
    postgres::{client::conninfo::ConnInfo, slot::facts::Names},
    tools::replay::{Options, Replay, Report},
};

pub async fn replay(config: &Config, env: &Env, flags: &cli::Replay) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(flags.json);
    out.print_time_range(flags.from, flags.bounds.to)?;
    let options = Options {
        table: flags.table.clone(),
        key: flags.key.clone(),
        topic: flags.topic.clone(),
        condition: flags.condition.clone(),
        from: flags.from,
        to: flags.bounds.to,
        from_seq: flags.bounds.from_seq,
        to_seq: flags.bounds.to_seq,
        rate: flags.rate,
        answer: flags.doubtful_rows.map(Into::into),
        force: flags.force,
        dry_run: flags.dry_run,
    };
    let replay = Replay::prepare(config, &info, &names, &options).await?;
    let mut progress: Option<Progress> = None;
    if options.dry_run {
        let mut report = replay.count(&mut progress).await?;
        // The count is printed first, because the brokers may be slow to answer.
        out.print_line(&report.headline())?;
        report.look_up_topics(config).await;
        print_details(&report, out)?;
        report.check_complete()?;
    } else {
        let published = replay.publish(&mut progress).await?;
        let report = published.report();
        let printed = out.print_line(&report.headline());
        let printed = printed.and_then(|()| print_details(report, out));
        published.finish(printed).await?;
    }
    Ok(Exit::Done)
}

fn print_details(report: &Report, out: Out) -> anyhow::Result<()> {
    for line in report.details() {
        out.print_line(&line)?;
    }
    out.object(&report.to_json())
}
