//! `walpost init`: turns the flags into options for [`crate::tools::init`], and prints its report or the SQL.

use super::{
    output::{Out, print},
    progress::Progress,
};
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    os::env::Env,
    postgres::{
        admin::script::{self, Runner},
        client::conninfo::ConnInfo,
        slot::facts::Names,
    },
    stop,
    tools::{
        init,
        slot::{Setup, follow_backfill, plan::init::Options},
    },
};

/// `names_shard`: the configuration says which shard is meant, or that none is.
pub async fn init(
    config: &Config,
    env: &Env,
    flags: &cli::Init,
    names_shard: bool,
) -> anyhow::Result<Exit> {
    if config.outbox.is_empty() {
        return init_for_consumers(config, env, flags).await;
    }
    let mut names = Names::of(config)?;
    names.failover |= flags.failover;
    let conninfo = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(flags.json);
    if flags.print_sql {
        let options = script_options(flags);
        print(&script::for_publisher(config, &names, &conninfo, &options).await?)?;
        return Ok(Exit::Done);
    }
    let options = Options {
        create_table: flags.create_table,
        accept_publication: flags.accept_publication,
        include_existing: flags.include_existing,
        assume_delivered: flags.assume_delivered,
        from_slot: flags.from_slot.clone(),
        names_shard,
        force: flags.force,
    };
    let setup = Setup::open(
        config,
        names,
        conninfo,
        flags.timeout,
        "walpost init",
        out.say(),
    )
    .await
    .inspect_err(|error| out.print_steps(error))?;
    let report = init::init(&setup, config, &options)
        .await
        .inspect_err(|error| out.print_steps(error))?;
    out.object(&report)?;
    if flags.include_existing && !flags.detach {
        follow_backfill(&setup, &mut None::<Progress>).await?;
    }
    Ok(Exit::Done)
}

async fn init_for_consumers(config: &Config, env: &Env, flags: &cli::Init) -> anyhow::Result<Exit> {
    let publisher_flags = [
        ("--create-table", flags.create_table),
        ("--accept-publication", flags.accept_publication),
        ("--include-existing", flags.include_existing),
        ("--assume-delivered", flags.assume_delivered),
        ("--force", flags.force),
        ("--failover", flags.failover),
        ("--from-slot", flags.from_slot.is_some()),
    ];
    if let Some((flag, _)) = publisher_flags.iter().find(|(_, is_set)| *is_set) {
        return Err(stop!(
            Exit::Usage,
            "{flag} is for a table that is published, and the configuration has no `[[outbox]]`"
        )
        .into());
    }
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let out = Out::new(flags.json);
    if flags.print_sql {
        print(&script::for_consumers(&info, script_options(flags).runner))?;
        return Ok(Exit::Done);
    }
    let report = init::consumers::init(config, &info, flags.timeout, out.say()).await?;
    out.object(&report)?;
    Ok(Exit::Done)
}

fn script_options(options: &cli::Init) -> script::Options {
    script::Options {
        runner: options.print_as.map(|who| match who {
            cli::Who::Dba => Runner::Dba,
            cli::Who::Owner => Runner::Owner,
            cli::Who::Walpost => Runner::Walpost,
            cli::Who::Schema => Runner::Migration,
        }),
        create_table: options.create_table,
        include_existing: options.include_existing,
    }
}
