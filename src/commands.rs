//! One module for each command: its flags, the call that does the work, and the printing.
//!
//! Most commands call the module of the same name in `tools/`. `docs/internals/architecture.md` lists them all.

mod audit;
mod check;
mod cleanup;
mod consume;
mod dead_letters;
mod drain;
mod find;
mod generate;
mod import_debezium;
mod init;
mod output;
mod preview;
mod process;
mod progress;
mod recover;
mod replay;
mod resume;
mod rewind;
mod run;
mod shadow;
mod shards;
mod skip;
mod status;
mod uninstall;

pub use self::process::main;

use crate::{
    base::{command_line, error::Exit},
    cli::{Cli, Command, docs},
    config,
    os::env::Env,
    stop,
};

/// Runs the command that was asked for. Its results are on stdout; the caller prints the error.
async fn execute(cli: Cli, env: Env) -> anyhow::Result<Exit> {
    match &cli.command {
        Command::Docs { page } => {
            let text = page
                .as_ref()
                .map_or_else(docs::list, docs::Document::render);
            return output::print(&text).map(|()| Exit::Done);
        }
        Command::Completions { shell } => {
            return generate::completions(*shell).map(|()| Exit::Done);
        }
        Command::Man { dir } => return generate::man(dir.as_deref()).map(|()| Exit::Done),
        Command::ImportDebezium(options) => return import_debezium::import_debezium(options),
        _ => {}
    }
    let env = match &cli.shard {
        Some(shard) => env.with("WALPOST_POSTGRES__SHARD", shard),
        None => env,
    };
    let (config, settings) = config::load(cli.config.as_deref(), &env)?;
    let shard = shards::named(&config, &settings);
    command_line::repeat(
        cli.config.as_deref(),
        shard.clone(),
        config.outbox.is_empty(),
    );
    shards::announce(&config, &cli.command)?;
    match cli.command {
        Command::Init(options) => init::init(&config, &env, &options, shard.is_some()).await,
        Command::Recover(options) => recover::recover(&config, &env, &options).await,
        Command::Preview(options) => preview::preview(&config, &env, &options).await,
        Command::Shadow(_) if config.rabbitmq.is_some() => Err(stop!(
            Exit::Usage,
            "`walpost shadow` reads another publisher's records from Kafka, so it cannot work with \
             [rabbitmq]; `walpost preview` shows what walpost would send"
        )
        .into()),
        Command::Shadow(options) => shadow::shadow(&config, &env, options).await,
        Command::Check(options) => check::check(&config, &env, &settings, &options).await,
        Command::Run(options) => run::run(config, &env, &options).await,
        Command::Consume(options) => consume::consume(&config, &env, &options).await,
        Command::Rewind(options) => rewind::rewind(&config, &env, &options).await,
        Command::Resume(options) => resume::resume(&config, &env, &options).await,
        Command::Status(options) => status::status(&config, &env, &options).await,
        Command::Find(options) => find::find(&config, &env, &options).await,
        Command::Audit(options) => audit::audit(&config, &env, &options).await,
        Command::Drain(options) => drain::drain(&config, &env, &options).await,
        Command::DeadLetters(options) => {
            dead_letters::dead_letters(&config, &env, &options, shard.is_some()).await
        }
        Command::Replay(options) => replay::replay(&config, &env, &options).await,
        Command::Cleanup(options) => cleanup::cleanup(&config, &env, &options).await,
        Command::Skip(options) => skip::skip(&config, &env, &options).await,
        Command::Docs { .. }
        | Command::Completions { .. }
        | Command::Man { .. }
        | Command::ImportDebezium(_) => {
            unreachable!("printed above")
        }
        Command::Uninstall(options) => {
            uninstall::uninstall(&config, &env, &options, shard.is_some()).await
        }
    }
}
