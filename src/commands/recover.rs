//! `walpost recover`.

use crate::{
    base::error::Exit,
    cli::{self, LostSince},
    commands::{output::Out, progress::Progress},
    config::Config,
    os::env::Env,
    postgres::{client::conninfo::ConnInfo, slot::facts::Names},
    tools::{
        self,
        recover::{Options, decide::Choice},
        slot::{Setup, follow_backfill},
    },
};

pub async fn recover(config: &Config, env: &Env, flags: &cli::Recover) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let conninfo = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(flags.json);
    let choice = match flags.since {
        Some(LostSince::Position(position)) => Choice::SincePosition(position),
        Some(LostSince::Time(time)) => {
            out.print_time_range(Some(time), None)?;
            Choice::SinceTime(time)
        }
        None if flags.all => Choice::AllRows,
        None if flags.accept_gap => Choice::AcceptGap,
        None => Choice::Gap,
    };
    let options = Options {
        choice,
        answer: flags.doubtful_rows.map(Into::into),
        dry_run: flags.dry_run,
        force: flags.force,
        assumes_rows_kept: flags.assume_rows_kept,
    };
    let setup = Setup::open(
        config,
        names,
        conninfo,
        flags.timeout,
        "walpost recover",
        out.say(),
    )
    .await
    .inspect_err(|error| out.print_steps(error))?;
    let done = tools::recover::recover(&setup, config, options)
        .await
        .inspect_err(|error| out.print_steps(error))?;
    out.object(&done)?;
    if done.is_requested() && !flags.detach {
        follow_backfill(&setup, &mut None::<Progress>).await?;
    }
    Ok(Exit::Done)
}
