//! `walpost init`.

mod consumers;
mod report;

use self::report::Initialised;
use crate::{
    base::{error::Exit, problem::warn_of},
    cli,
    commands::{
        output::{Out, print},
        progress::follow,
    },
    config::Config,
    os::env::Env,
    postgres::{
        admin::{
            dump,
            script::{self, Runner},
        },
        client::conninfo::ConnInfo,
        slot::facts::Names,
    },
    tools::{
        check::{missing_shards, warn_of_shards},
        slot::{self, Setup, plan::init::Options},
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
        return consumers::init(config, env, flags).await;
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
    let mut report = slot::init(&setup, config, &options)
        .await
        .inspect_err(|error| out.print_steps(error))?;
    let facts = setup.facts().await?;
    warn_of_shards(setup.client(), setup.names(), &facts).await;
    report
        .problems
        .extend(missing_shards(setup.client(), setup.names(), &facts).await);
    if let Some(warning) = dump::owner_warning(setup.client(), config).await? {
        report.problems.push(warn_of(warning));
    }
    out.object(&Initialised::of(setup.names(), &facts, report))?;
    if flags.include_existing && !flags.detach {
        follow(setup.client(), setup.names(), &setup.conninfo().user).await?;
    }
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
